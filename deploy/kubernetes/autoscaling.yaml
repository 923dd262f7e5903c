# Scales the Deployment on the running and waiting calls of the service Embedder. It needs KEDA and Prometheus.
# Replace the service, the first threshold and the address of Prometheus, and remove `replicas` from the Deployment.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: rpcnet
spec:
  scaleTargetRef: {name: rpcnet}
  minReplicaCount: 2
  maxReplicaCount: 20
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring.svc:9090
        threshold: "4" # the slots of one replica: concurrency times --workers. With more, busy replicas are removed
        query: >-
          (sum(avg_over_time(rpcnet_server_calls_running{service="Embedder"}[1m])) or vector(0))
          + (sum(avg_over_time(rpcnet_server_calls_waiting{service="Embedder"}[1m])) or vector(0))
          + (sum(rpcnet_client_calls_waiting{service="Embedder"}) or vector(0))
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring.svc:9090
        threshold: "1" # refused calls per second and replica
        query: >-
          sum(rate(rpcnet_server_calls_total{service="Embedder", status="RESOURCE_EXHAUSTED"}[1m])) or vector(0)

# Scales the Deployment on the calls that wait for the service Embedder. It needs KEDA and Prometheus.
# Replace the name of the service and the address of Prometheus, and remove `replicas` from the Deployment.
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
        threshold: "10" # waiting calls per replica
        query: >-
          (sum(avg_over_time(rpcnet_server_calls_waiting{service="Embedder"}[1m])) or vector(0))
          + (sum(rpcnet_client_calls_waiting{service="Embedder"}) or vector(0))
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring.svc:9090
        threshold: "1" # refused calls per second and replica
        query: >-
          sum(rate(rpcnet_server_calls_total{service="Embedder", status="RESOURCE_EXHAUSTED"}[1m])) or vector(0)

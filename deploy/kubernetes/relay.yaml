# The relay, for commands and clients outside Kubernetes: kubectl port-forward service/rpcnet-relay 7947
# Then, with the cluster's secret: rpcnet top --node ws://localhost:7947
apiVersion: apps/v1
kind: Deployment
metadata:
  name: rpcnet-relay
spec:
  replicas: 1
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app: rpcnet-relay}
  template:
    metadata:
      labels: {app: rpcnet-relay, rpcnet-client: "true"}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: relay
          image: rpcnet:latest
          args: [relay, --bind, "0.0.0.0:7947", --metrics, "0.0.0.0:9464"]
          env:
            - name: RPCNET_SECRET
              valueFrom:
                secretKeyRef: {name: rpcnet, key: secret}
            - {name: RPCNET_SEEDS, value: "dns://rpcnet:7946"}
          ports:
            - {name: http, containerPort: 7947, protocol: TCP}
            - {name: metrics, containerPort: 9464, protocol: TCP}
          startupProbe: # allows as much time as the members have for their start
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 10
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
---
apiVersion: v1
kind: Service
metadata:
  name: rpcnet-relay
  labels: {app: rpcnet-relay}
spec:
  selector: {app: rpcnet-relay}
  ports:
    - {name: http, port: 7947, protocol: TCP}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: rpcnet-relay
spec:
  podSelector:
    matchLabels: {app: rpcnet-relay}
  policyTypes: [Ingress]
  ingress:
    - ports: # from anywhere; clients must prove that they have the cluster's secret
        - {port: 7947, protocol: TCP}
    - from: # in any namespace
        - namespaceSelector: {}
          podSelector:
            matchLabels: {app.kubernetes.io/name: prometheus}
      ports:
        - {port: 9464, protocol: TCP}

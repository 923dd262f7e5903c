# The HTTP gateway, at http://rpcnet-gateway:8080. Name your services after --expose, and create its token:
# kubectl create secret generic rpcnet-gateway --from-literal=token="$(openssl rand -hex 32)"
apiVersion: apps/v1
kind: Deployment
metadata:
  name: rpcnet-gateway
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app: rpcnet-gateway}
  template:
    metadata:
      labels: {app: rpcnet-gateway, rpcnet-client: "true"}
    spec:
      terminationGracePeriodSeconds: 70 # after preStop, a stop can take 20 s longer than --drain-timeout
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: gateway
          image: rpcnet:latest
          args: [gateway, --expose, Shop, --bind, "0.0.0.0:8080", --metrics, "0.0.0.0:9464", --drain-timeout, "30"]
          env:
            - name: RPCNET_SECRET
              valueFrom:
                secretKeyRef: {name: rpcnet, key: secret}
            - name: RPCNET_GATEWAY_TOKEN
              valueFrom:
                secretKeyRef: {name: rpcnet-gateway, key: token}
            - {name: RPCNET_SEEDS, value: "dns://rpcnet:7946"}
          ports:
            - {name: http, containerPort: 8080, protocol: TCP}
            - {name: metrics, containerPort: 9464, protocol: TCP}
          lifecycle:
            preStop: # new connections still arrive until every proxy has learnt that the pod ends
              sleep: {seconds: 10}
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
          volumeMounts:
            - {name: tmp, mountPath: /tmp} # for downloads over HTTP/1.0, which nginx speaks by default
      volumes:
        - {name: tmp, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata:
  name: rpcnet-gateway
  labels: {app: rpcnet-gateway}
spec:
  selector: {app: rpcnet-gateway}
  ports:
    - {name: http, port: 8080, protocol: TCP}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: rpcnet-gateway
spec:
  podSelector:
    matchLabels: {app: rpcnet-gateway}
  policyTypes: [Ingress]
  ingress:
    - ports: # from anywhere; requests need the token
        - {port: 8080, protocol: TCP}
    - from: # in any namespace
        - namespaceSelector: {}
          podSelector:
            matchLabels: {app.kubernetes.io/name: prometheus}
      ports:
        - {port: 9464, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rpcnet-gateway
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: rpcnet-gateway}

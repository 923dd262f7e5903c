# Members with stable names: rpcnet-0, rpcnet-1, rpcnet-2. Each restarts when the previous one is ready.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: rpcnet
spec:
  serviceName: rpcnet
  replicas: 3
  minReadySeconds: 20 # the voters follow each step of a rollout; enough for stable_after with up to 100 members
  podManagementPolicy: Parallel # the members can start in any order
  selector:
    matchLabels: {app: rpcnet}
  template:
    metadata:
      labels: {app: rpcnet}
    spec:
      terminationGracePeriodSeconds: 60 # a stop can take 20 s longer than --drain-timeout
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: rpcnet
          image: rpcnet:latest
          args: [agent, --name, $(POD_NAME), --drain-timeout, "30"]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: RPCNET_SECRET
              valueFrom:
                secretKeyRef: {name: rpcnet, key: secret}
            - name: RPCNET_STORE # only for stored values; see store.yaml
              valueFrom:
                secretKeyRef: {name: rpcnet-store, key: url, optional: true}
            - {name: RPCNET_BIND, value: "0.0.0.0:7946"}
            - {name: RPCNET_SEEDS, value: "dns://rpcnet:7946"}
            - {name: RPCNET_METRICS, value: "0.0.0.0:9464"}
          ports:
            - {name: rpcnet, containerPort: 7946, protocol: UDP}
            - {name: metrics, containerPort: 9464, protocol: TCP}
          startupProbe: # allows ten minutes for imports and for loading a model
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: cache, mountPath: /app/.cache} # for downloaded models; it hides those that the image has there
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: cache, emptyDir: {}}

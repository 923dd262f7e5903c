# For stored values: lets the members reach your PostgreSQL server. Before they start, put its URL into a secret:
# printf %s "$RPCNET_STORE" | kubectl create secret generic rpcnet-store --from-file=url=/dev/stdin
#
# Do not use SQLite here. Each pod would have a file of its own, which would vanish with the pod.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: rpcnet-store
spec:
  podSelector:
    matchLabels: {app: rpcnet}
  policyTypes: [Egress]
  egress:
    - ports: # at any address; add `to` if you know the server's
        - {port: 5432, protocol: TCP}

# The DNS name by which members find each other, and the pods that may connect to them.
#
# THE NETWORKPOLICY LETS MEMBERS REACH ONLY EACH OTHER AND DNS. Connections to a database, a model hub or any other
# address time out until you add a rule under `egress`. store.yaml has the rule for stored values.
apiVersion: v1
kind: Service
metadata:
  name: rpcnet
  labels: {app: rpcnet}
spec:
  clusterIP: None # an address for each pod
  publishNotReadyAddresses: true # the first members have to find each other before they are ready
  selector: {app: rpcnet}
  ports:
    - {name: rpcnet, port: 7946, protocol: UDP}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: rpcnet
spec:
  podSelector:
    matchLabels: {app: rpcnet}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: rpcnet}
        - podSelector:
            matchLabels: {rpcnet-client: "true"}
      ports:
        - {port: 7946, protocol: UDP}
    - from: # in any namespace
        - namespaceSelector: {}
          podSelector:
            matchLabels: {app.kubernetes.io/name: prometheus}
      ports:
        - {port: 9464, protocol: TCP}
  egress:
    - to:
        - podSelector:
            matchLabels: {app: rpcnet}
      ports:
        - {port: 7946, protocol: UDP}
    - ports: # DNS
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
    # - ports: # HTTPS and PostgreSQL, at any address
    #     - {port: 443, protocol: TCP}
    #     - {port: 5432, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rpcnet
spec:
  maxUnavailable: 1 # so that draining machines cannot remove a majority
  selector:
    matchLabels: {app: rpcnet}

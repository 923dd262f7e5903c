# A patch for deployment.yaml or statefulset.yaml: the members use certificate.yaml instead of a secret.
spec:
  template:
    spec:
      securityContext: {fsGroup: 10001}
      containers:
        - name: rpcnet
          env:
            - {name: RPCNET_SECRET, $patch: delete}
            - {name: RPCNET_CA, value: /etc/rpcnet/ca.crt}
            - {name: RPCNET_CERT, value: /etc/rpcnet/tls.crt}
            - {name: RPCNET_KEY, value: /etc/rpcnet/tls.key}
            - {name: RPCNET_GOSSIP_KEYS, value: /etc/rpcnet/gossip.keys}
          volumeMounts:
            - {name: credentials, mountPath: /etc/rpcnet, readOnly: true} # with subPath, renewals would not arrive
      volumes:
        - name: credentials
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: rpcnet-members}
              - secret: {name: rpcnet-gossip}

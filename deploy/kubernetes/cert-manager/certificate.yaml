# An authority, and one certificate for all members. It needs cert-manager; see README.md.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: rpcnet-self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: rpcnet-ca
spec:
  isCA: true
  commonName: rpcnet authority
  secretName: rpcnet-ca
  duration: 87600h # ten years
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never} # running members would not trust a new key
  issuerRef: {name: rpcnet-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: rpcnet
spec:
  ca: {secretName: rpcnet-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: rpcnet-members
spec:
  uris: ["rpcnet://rpcnet/rpcnet-*"] # the cluster, and what the names of the pods begin with
  usages: [digital signature, server auth, client auth]
  secretName: rpcnet-members
  duration: 2160h # 90 days
  renewBefore: 720h # before the warnings in the log and in alerts.yml
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: rpcnet}

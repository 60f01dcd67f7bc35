# DNS names of the individual stores. They resolve before a pod is ready, because readiness needs the peer handshake.
apiVersion: v1
kind: Service
metadata:
  name: pontoon-peers
  labels: { app.kubernetes.io/name: pontoon }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: pontoon }
  ports:
    - { name: peer, port: 2380 }
    - { name: client, port: 2379 }
---
# The address for clients. Neither `pontoon` nor `pontoon.NAMESPACE.svc` selects a keyspace.
apiVersion: v1
kind: Service
metadata:
  name: pontoon
  labels: { app.kubernetes.io/name: pontoon }
spec:
  selector: { app.kubernetes.io/name: pontoon }
  ports:
    - { name: client, port: 2379 }

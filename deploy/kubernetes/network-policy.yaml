# Takes effect only with a network plugin that enforces policies. The kubelet's probes come from the pod's node, which is always allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: pontoon
  labels: { app.kubernetes.io/name: pontoon }
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: pontoon }
  policyTypes: [Ingress]
  ingress:
    # Clients, from anywhere: they need a certificate.
    - ports: [{ port: 2379 }]
    - ports: [{ port: 2380 }]
      from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: pontoon }
    # The metrics.
    - ports: [{ port: 2381 }]
      from:
        - namespaceSelector:
            matchLabels: { pontoon/metrics: allowed }

# The number of stores. When it is lowered, a hook moves the replicas off the surplus stores and deletes their volume claims.
replicas: 3
# The stores that found the cluster. Never change it after the first install.
founders: 3

image:
  repository: pontoon
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Empty: one StatefulSet, spread over zones by the scheduler. Each store reads its zone from its pod's label
# topology.kubernetes.io/zone, which Kubernetes copies from the node if the feature gate PodTopologyLabelsAdmission is on.
# Without that gate, list the zones: the chart then pins one StatefulSet to each, and deals `replicas` out to them in turn.
# Never change the list after the first install.
zones: []

# How long a store may be down before its replicas are rebuilt elsewhere, or `off`.
rebuildAfter: 5m
# More flags of `pontoon serve`, such as --auto-compaction-retention=5m.
extraArgs: []

tls:
  # `generated`: Helm issues the certificates once and keeps them across upgrades; it cannot do so under `helm template` or Argo CD.
  # `cert-manager`: cert-manager issues and renews them.
  source: generated
  # The lifetime of the stores' and the admin's certificates. The CAs last ten years.
  days: 365
  # More DNS names of the stores' client certificate: keyspace aliases, or `*.NAMESPACE.svc` of other namespaces.
  extraDnsNames: []

storage:
  size: 20Gi
  className: ""

resources:
  requests: { cpu: 250m, memory: 512Mi }
  limits: { memory: 4Gi }
nodeSelector: {}
tolerations: []

networkPolicy:
  enabled: true
  # The sources that may reach the client port. Empty: all, since every client needs a certificate.
  clients: []
  # The sources that may reach the admin port. `kubectl port-forward` and `kubectl exec` work regardless.
  admins:
    - podSelector:
        matchLabels: { pontoon/admin: allowed }
  # The sources that may reach the metrics port, which names keyspaces and needs no login.
  metrics:
    - namespaceSelector:
        matchLabels: { pontoon/metrics: allowed }

backup:
  # s3://BUCKET/PREFIX, gs://... or az://...; empty: no continuous backup.
  url: ""
  keep: 7d
  # The backup.url of another cluster, which this one follows as a standby.
  standbyOf: ""
  # A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  credentialsSecret: ""
  # A Secret with the encryption key under `key`.
  keySecret: ""

# The controller of Keyspace resources.
operator:
  enabled: false
  # The namespaces that it serves, and in which it may access Secrets. Empty: all.
  namespaces: []
  # Allow it to manage Kamaji's DataStores, which are cluster-scoped.
  kamaji: false
  # Keyspaces that a namespace may adopt, clone and restore although they were not created for it: { team-a: [tenant-a] }.
  grants: {}
  # Namespaces that may import from an etcd without a client certificate. They can then copy any such etcd that the controller reaches.
  importWithoutCertificate: []
  # The interval at which an unchanged resource is checked and its status refreshed.
  resync: 60s
  resources:
    requests: { cpu: 50m, memory: 64Mi }
    limits: { memory: 2Gi }

monitoring:
  # These two need the Prometheus Operator.
  serviceMonitor: false
  alerts: false
  # A ConfigMap with the label that Grafana's dashboard sidecar watches.
  dashboard: false
  # Labels by which Prometheus selects the ServiceMonitor and the rules.
  labels: {}

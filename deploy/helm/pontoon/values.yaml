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

# `true` requires a node of its own for each store. `false` only prefers that, for trials. Unset, it is `true`, except in an upgrade
# of a release whose stores share a node.
separateNodes: null

# How long a store may be down before its replicas are rebuilt elsewhere, or `off`.
rebuildAfter: 5m
# More flags of `pontoon serve`, such as --auto-compaction-retention=5m.
extraArgs: []

rollout:
  # The maintenance pod replaces outdated store pods one at a time, each with a maintenance permit. It needs /pontoon-operator in the
  # image. Without it, an upgrade takes effect as you evict the pods.
  enabled: true
  # Every eviction of a store's pod, as by a node drain, needs a permit too. This creates a ValidatingWebhookConfiguration and a
  # ClusterRole, so turn it off if you may only create objects in the namespace.
  guardEvictions: true
  # What an eviction does if neither of the two maintenance pods responds. `Ignore`: only the disruption budget applies.
  # `Fail`: it fails with an error, which ends `kubectl drain`.
  webhookFailurePolicy: Ignore
  # The Deployment NAME-rollout is available only once all stores are replaced, for Argo CD and `helm --wait`.
  # It needs an image of release 0.4 or later.
  report: true

tls:
  # `generated`: the maintenance pod issues and renews the certificates. It needs /pontoon-operator in the image.
  # `cert-manager`: cert-manager issues and renews them.
  # `existing`: you create the Secrets NAME-client-tls, NAME-peer-tls, NAME-admin, for the controller NAME-operator, and for the
  # ServiceMonitor NAME-metrics.
  source: generated
  # Existing Secrets with a CA's tls.crt and tls.key, to sign with. Empty: the chart creates that CA. The two must differ.
  caSecrets: { client: "", peer: "" }
  # Also trust the CAs above an intermediate CA of caSecrets. Any of their other intermediates can then issue admins and peers.
  trustParentCAs: false
  # Further CAs to trust, in PEM, for changing the CA with `source: generated`.
  alsoTrusted: { client: "", peer: "" }
  # The lifetime of the stores' and the admin's certificates, which are renewed after two thirds of it. The CAs last ten years.
  days: 365
  # More DNS names of the stores' client certificate: keyspace aliases, or `*.NAMESPACE.svc` of other namespaces.
  extraDnsNames: []

storage:
  # A StatefulSet cannot change it. To raise it, see `Volume size` in docs/src/in-kubernetes.md.
  size: 20Gi
  className: ""

resources:
  requests: { cpu: 250m, memory: 512Mi }
  limits: { memory: 4Gi }
nodeSelector: {}
tolerations: []
# Of the stores' pods, in addition to `separateNodes`.
affinity: {}
priorityClassName: ""

# The stores' service account, for a cloud identity that may write the backup. `name` alone selects an existing one.
serviceAccount:
  create: false
  name: ""
  annotations: {}

# Entries that replace the chart's own. Those meet the `restricted` Pod Security Standard, and set `fsGroup: 65532`.
podSecurityContext: {}
securityContext: {}
# Leaves `fsGroup` to OpenShift. Helm detects OpenShift by itself if it knows the cluster's API versions.
openShift: false

# These apply to the stores and to the controller, which both access the backup.
podLabels: {}
podAnnotations: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

networkPolicy:
  enabled: true
  # The sources that may reach the client port. Empty: all, since every client needs a certificate.
  clients: []
  # The sources that may reach the admin port. `kubectl port-forward` and `kubectl exec` work regardless.
  admins:
    - podSelector:
        matchLabels: { pontoon/admin: allowed }
  # The sources that may reach the metrics port.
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
  # A Secret with the encryption key under `key`. `url` needs it, or `unencrypted`.
  keySecret: ""
  # Upload plaintext if there is no key.
  unencrypted: false

# The controller of Keyspace resources.
operator:
  enabled: false
  # The namespaces that it serves, and in which it may access Secrets. Empty: all.
  namespaces: []
  # Lead each keyspace's Service only to the stores with its replicas, which saves forwarding. The endpoints then depend on the controller.
  routeToReplicas: false
  # Allow it to manage Kamaji's DataStores, which are cluster-scoped.
  kamaji: false
  # Keyspaces that a namespace may adopt, clone and restore although they were not created for it: { team-a: [tenant-a] }.
  # A key is a namespace's UID, or its name, which also grants to later namespaces of that name. A value is a keyspace, or the
  # 16-digit tag in the names of all keyspaces of an earlier namespace.
  grants: {}
  # Namespaces that may import from an etcd without a client certificate. They can then copy any such etcd that the controller reaches.
  # The stores' namespace has the admin's Secret, so it may import only if it is listed here.
  importWithoutCertificate: []
  # Annotations of its service account, for a cloud identity that may read the backup.
  serviceAccountAnnotations: {}
  # The interval at which an unchanged resource is checked and its status refreshed.
  resync: 60s
  resources:
    requests: { cpu: 50m, memory: 64Mi }
    limits: { memory: 2Gi }

# A Job for the recovery from the loss of most stores. Set these only for `helm template --show-only templates/recovery.yaml`.
recovery:
  # The pods whose volumes survive, such as [pontoon-2]. All other stores are declared lost.
  survivors: []
  # The plan's confirmation code. Without it, the Job only prints the plan.
  confirm: ""
  # The reason, for the history of recoveries.
  note: ""

monitoring:
  # Serve the metrics, which name keyspaces, in plaintext and without a client certificate.
  openMetrics: false
  # Issue a certificate for a scraper, in the Secret NAME-metrics. `serviceMonitor` implies it.
  certificate: false
  # These two need the Prometheus Operator.
  serviceMonitor: false
  alerts: false
  # A ConfigMap with the label that Grafana's dashboard sidecar watches.
  dashboard: false
  # Fields that are added to the ServiceMonitor's endpoint, or replace its `scheme` and `tlsConfig`.
  endpoint: {}
  # Labels by which Prometheus selects the ServiceMonitor and the rules.
  labels: {}

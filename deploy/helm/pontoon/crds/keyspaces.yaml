apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: keyspaces.pontoon.dev
spec:
  group: pontoon.dev
  scope: Namespaced
  names: { kind: Keyspace, listKind: KeyspaceList, singular: keyspace, plural: keyspaces }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: { status: {} }
      additionalPrinterColumns:
        - { name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status' }
        - { name: Reason, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason' }
        - { name: Health, type: string, jsonPath: '.status.conditions[?(@.type=="Healthy")].reason' }
        - { name: Configured, type: string, jsonPath: '.status.conditions[?(@.type=="Configured")].status' }
        - { name: Bytes, type: integer, jsonPath: .status.sizeBytes }
        - { name: Secret, type: string, jsonPath: .status.secretName }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
        - { name: Restorable, type: string, jsonPath: .status.lastRestorableTime, priority: 1 }
        - { name: Endpoint, type: string, jsonPath: .status.endpoint, priority: 1 }
      schema:
        openAPIV3Schema:
          description: An etcd database in a Pontoon cluster, with a Service and a Secret of credentials.
          type: object
          x-kubernetes-validations:
            - { rule: size(self.metadata.name) <= 63, message: the name must have at most 63 characters }
          properties:
            apiVersion: { type: string }
            kind: { type: string }
            metadata: { type: object }
            spec:
              type: object
              default: { credentials: { layout: Generic } }
              x-kubernetes-validations:
                - { rule: has(self.source) == has(oldSelf.source), message: source cannot be added or removed }
                - rule: "(has(self.shards) ? self.shards : []) == (has(oldSelf.shards) ? oldSelf.shards : [])"
                  message: shards is immutable, because kube-apiserver would lose the objects of a resource that changes its keyspace; create another Keyspace
                - rule: "!has(self.shards) || size(self.shards) == 0 || !has(self.source) || has(self.source.existing)"
                  message: a clone, restore or import fills only one keyspace, and the shards would hide its objects; remove shards or source
                - rule: "!has(self.shards) || size(self.shards) == 0 || self.credentials.layout in ['Generic', 'ClusterAPI']"
                  message: this layout gives its platform only one endpoint; remove shards, or use the layout Generic or ClusterAPI
              properties:
                replicas:
                  description: The number of replicas. If omitted, a new keyspace gets three and an existing one keeps its number.
                  type: integer
                  minimum: 1
                  maximum: 9
                access:
                  description: Private admits only this keyspace's certificates and Pontoon's operators. Public admits every client of the cluster.
                  type: string
                  enum: [Private, Public]
                  default: Private
                quota:
                  description: The storage quota, such as 8Gi. If omitted, the stores' --quota-backend-bytes applies.
                  <<: &size
                    x-kubernetes-int-or-string: true
                    pattern: '^[0-9]+(\.[0-9]+)? ?([kKMGT]i?)?B?$'
                limits:
                  description: Limits over all stores. An omitted limit is removed.
                  type: object
                  properties:
                    requestsPerSecond:
                      description: The request rate.
                      <<: &count { type: integer, format: int64, minimum: 0 }
                    requestsBurst: { <<: *count, description: The burst size in requests. The default is one second's worth. }
                    bytesPerSecond: { <<: *size, description: The rate of request and response bytes. }
                    bytesBurst: { <<: *size, description: The burst size in bytes. The default is one second's worth. }
                    listBytes: { <<: *size, description: The largest response to a read. }
                    watches: { <<: *count, description: The most watchers. }
                    leases: { <<: *count, description: The most leases. }
                    connections: { <<: *count, description: The most connections. }
                    class:
                      description: The keyspace's weight when resources are contended. The default is Standard.
                      type: string
                      enum: [Standard, Gold, Background]
                compaction:
                  description: >-
                    The history that automatic compaction retains: a period (5m), a number of revisions (1000rev), or "off" in quotes.
                    If omitted, it is 5m for the Kamaji layout, and otherwise the stores' --auto-compaction-retention.
                  type: string
                  pattern: '^(off|[1-9][0-9]*rev|([1-9][0-9]*[smhd])([0-9]+[smh])*)$'
                leaderZone:
                  description: The zone that holds the leader whenever possible.
                  type: string
                aliases:
                  description: >-
                    Host names in this namespace that select the keyspace, as SERVICE.NAMESPACE.svc with an optional cluster domain.
                    If omitted, the keyspace keeps its aliases.
                  type: array
                  maxItems: 16
                  x-kubernetes-list-type: set
                  items: { type: string, maxLength: 253, pattern: '^[-a-z0-9]+\.[-a-z0-9]+\.svc(\.[-a-z0-9]+)*$' }
                recordAuthors:
                  description: Whether each write records its identity and time, for `pontoon history`. If omitted, the keyspace keeps its setting.
                  type: boolean
                shards:
                  description: >-
                    Kubernetes resources that each get a further keyspace, KEYSPACE-RESOURCE: events, leases or GROUP/RESOURCE, such as
                    /pods. The Secret's key overrides is the value of kube-apiserver's --etcd-servers-overrides, which affects only
                    built-in resources. Each shard has this spec's settings except aliases, so it has a quota and limits of its own.
                    Immutable.
                  type: array
                  maxItems: 8
                  x-kubernetes-list-type: set
                  x-kubernetes-validations:
                    - rule: self.all(a, self.exists_one(b, a.substring(a.indexOf('/') + 1) == b.substring(b.indexOf('/') + 1)))
                      message: two shards have the same resource name, and would share a keyspace; remove one
                  items:
                    type: string
                    minLength: 1
                    maxLength: 100
                    x-kubernetes-validations:
                      # A longer resource name would not fit into the keyspace's name. With a hyphen, it could imitate another owner's.
                      - rule: self.matches('^(events|leases|[-.a-z0-9]*/[a-z0-9]{1,35})$')
                        message: write events, leases or GROUP/RESOURCE, such as /pods; RESOURCE has at most 35 lower-case letters and digits
                deletionPolicy:
                  description: Whether deleting the resource deletes the keyspace and its shards. Pontoon can undelete them for a day.
                  type: string
                  enum: [Retain, Delete]
                  default: Retain
                credentials:
                  type: object
                  default: { layout: Generic }
                  x-kubernetes-validations:
                    - { rule: self.layout == oldSelf.layout, message: layout is immutable }
                    - rule: "has(self.secretName) ? has(oldSelf.secretName) && self.secretName == oldSelf.secretName : !has(oldSelf.secretName)"
                      message: secretName is immutable
                    - rule: self.layout != 'ClusterAPI' || !has(self.secretName)
                      message: Cluster API derives the Secrets' names from the cluster's; give this resource the cluster's name instead
                    - rule: self.layout != 'Kamaji' || !has(self.commonName) || self.commonName == 'root'
                      message: Kamaji needs the common name root
                  properties:
                    layout:
                      description: The platform that reads the Secret.
                      type: string
                      enum: [Generic, Kamaji, HyperShift, ClusterAPI, VCluster]
                      default: Generic
                    secretName:
                      description: The Secret's name. The default is NAME-etcd-client.
                      <<: &objectName
                        type: string
                        maxLength: 253
                        pattern: '^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$'
                    commonName:
                      description: The certificate's common name, which is the user if the keyspace has authentication enabled. The default is root.
                      type: string
                      pattern: '^[ -~]{1,64}$'
                    lifetime:
                      description: The certificate's lifetime, from 30s to 3650d. It is renewed after two thirds. The default is 365d.
                      <<: &duration { type: string, pattern: '^([0-9]+[smhd])+$' }
                    overlap:
                      <<: *duration
                      description: >-
                        How long a replaced certificate stays valid. The default is an eighth of its lifetime, and for the ClusterAPI
                        layout all the rest of it.
                source:
                  description: The keyspace's initial contents. Without a source, it starts empty.
                  type: object
                  minProperties: 1
                  maxProperties: 1
                  x-kubernetes-validations:
                    - rule: self == oldSelf || has(self.etcd) && has(oldSelf.etcd)
                      message: source is immutable; delete the resource and create it again
                  properties:
                    existing:
                      description: Adopt a keyspace that a deleted resource of this namespace has retained. spec.shards must list its shards.
                      type: object
                      required: [keyspaceName]
                      properties:
                        keyspaceName: &keyspaceName
                          description: The keyspace's name in Pontoon, as in status.keyspaceName.
                          type: string
                          maxLength: 63
                          pattern: '^[a-z0-9]([-a-z0-9]*[a-z0-9])?$'
                    clone:
                      description: Copy a live keyspace of this namespace.
                      type: object
                      x-kubernetes-validations:
                        - &oneName { rule: has(self.name) != has(self.keyspaceName), message: give either name or keyspaceName }
                      properties:
                        name: &resourceName { <<: *objectName, description: The name of a Keyspace resource in this namespace. }
                        keyspaceName: *keyspaceName
                    backup:
                      description: Restore a keyspace of this namespace from the cluster's backup. The default is its latest state.
                      type: object
                      x-kubernetes-validations:
                        - *oneName
                        - { rule: "!(has(self.time) && has(self.revision))", message: give time or revision but not both }
                      properties:
                        name: *resourceName
                        keyspaceName: *keyspaceName
                        time: { type: string, format: date-time, description: Restore the state at this time. }
                        revision: { type: integer, format: int64, minimum: 1, description: Restore the state at this revision. }
                        history: { type: string, maxLength: 253, description: "The backup's history, if it has several." }
                    etcd:
                      description: Copy a running etcd, and follow it until the cut-over.
                      type: object
                      required: [endpoints]
                      x-kubernetes-validations:
                        - rule: "has(self.prefix) ? has(oldSelf.prefix) && self.prefix == oldSelf.prefix : !has(oldSelf.prefix)"
                          message: prefix is immutable
                        - { rule: self.withoutUsers == oldSelf.withoutUsers, message: withoutUsers is immutable }
                        - { rule: self.cutOver || !oldSelf.cutOver, message: a cut-over cannot be taken back }
                        - { rule: "!(has(self.prefix) && has(self.fence) && self.fence)", message: a fence would stop the etcd's other tenants too }
                      properties:
                        endpoints:
                          description: The members' client URLs, such as https://etcd.team.svc:2379.
                          type: array
                          minItems: 1
                          maxItems: 16
                          items: { type: string, pattern: '^https?://[-.:A-Za-z0-9\[\]]+:[0-9]+$' }
                        secretName:
                          <<: *objectName
                          description: A Secret in this namespace with ca.crt, tls.crt and tls.key, and optionally username and password.
                        prefix: { type: string, minLength: 1, maxLength: 1024, description: Import only the keys with this prefix. }
                        withoutUsers: { type: boolean, default: false, description: Omit etcd's users and roles. }
                        cutOver:
                          description: Set this once the etcd's clients have stopped writing. The keyspace then opens and gets its Secret.
                          type: boolean
                          default: false
                        fence: { type: boolean, description: Make the etcd refuse puts from the cut-over on. The default is true without a prefix. }
                        quietFor:
                          <<: *duration
                          description: The time without writes that the cut-over waits for. The default is 1s, or 15s without a fence.
            status:
              type: object
              properties:
                conditions:
                  description: Ready, Healthy, Configured and Replicated. Healthy has the diagnosis of `pontoon explain`. Each covers the shards too.
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type: { type: string }
                      status: { type: string, enum: ["True", "False", Unknown] }
                      reason: { type: string }
                      message: { type: string }
                      observedGeneration: { type: integer, format: int64 }
                      lastTransitionTime: &time { type: string, format: date-time }
                observedGeneration: { type: integer, format: int64 }
                keyspaceName: { type: string, description: The keyspace's name in Pontoon. }
                keyspaceId: { type: string, description: The ids of the Pontoon cluster and of the keyspace. }
                endpoint: { type: string, description: The URL of the keyspace's Service. }
                shards:
                  description: The shards. The names, counts and sizes outside this list are those of the main keyspace.
                  type: array
                  items:
                    type: object
                    properties:
                      resource: { type: string, description: "The Kubernetes resource, as GROUP/RESOURCE." }
                      keyspaceName: { type: string, description: The shard's name in Pontoon. }
                      keyspaceId: { type: string, description: The ids of the Pontoon cluster and of the shard. }
                      endpoint: { type: string, description: The URL of the shard's Service. }
                      sizeBytes: { <<: *count, description: The bytes of all retained revisions. The quota applies to this. }
                secretName: { type: string, description: The Secret with the client certificate. }
                dataStore: { type: string, description: The name of Kamaji's DataStore. }
                replicas: { type: integer, description: The target number of replicas. }
                liveReplicas: { type: integer, description: The voting replicas on stores that are up. }
                sizeBytes: { <<: *count, description: The bytes of all retained revisions. The quota applies to this. }
                keys: { <<: *count, description: The number of keys. }
                revision: { type: integer, format: int64, description: The current revision. }
                provisionedTime: { <<: *time, description: The time at which the keyspace was complete. }
                lastRestorableTime: { <<: *time, description: The time up to which the continuous backup has the keyspace. }
                certificates:
                  description: The certificates that the controller has issued and not revoked.
                  type: array
                  items:
                    type: object
                    required: [keySha256, isCA, issuedTime, expiryTime, delivered]
                    properties:
                      keySha256: { type: string, description: The digest of the public key. Its first 16 digits are the certificate's id. }
                      isCA: { type: boolean }
                      issuedTime: *time
                      expiryTime: *time
                      delivered: { type: boolean, description: It has been written to the Secret. }
                      replacedTime: *time

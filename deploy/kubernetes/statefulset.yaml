apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: pontoon
  labels: { app.kubernetes.io/name: pontoon }
spec:
  serviceName: pontoon-peers
  replicas: 3
  # Start all pods in parallel: no store becomes ready without a quorum, so an ordered start would deadlock.
  podManagementPolicy: Parallel
  # With parallel pods, Kubernetes would replace one while another store is unready. Evict them in turn instead.
  updateStrategy: { type: OnDelete, rollingUpdate: null }
  selector:
    matchLabels: { app.kubernetes.io/name: pontoon }
  template:
    metadata:
      labels: { app.kubernetes.io/name: pontoon }
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/scheme: https
        prometheus.io/port: "2381"
    spec:
      # SIGTERM hands leaderships over and ends within some seconds; this is how long it may take at most.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      # Service links would set variables named PONTOON_*, which a store reads as flags.
      enableServiceLinks: false
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: pontoon }
      # Each store needs a node of its own. For a trial on fewer nodes, remove this.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: pontoon }
      # Open files, of which each client connection is one, have no field here: the hard limit of the node's container runtime
      # counts (`LimitNOFILE` of its unit), and the store raises its own to that.
      containers:
        - name: pontoon
          image: pontoon
          imagePullPolicy: IfNotPresent
          args:
            - serve
            - --name=$(POD_NAME)
            - --advertise-client=$(POD_NAME).pontoon-peers:2379
            - --advertise-peer=$(POD_NAME).pontoon-peers:2380
            - --initial-cluster=pontoon-0=pontoon-0.pontoon-peers:2380,pontoon-1=pontoon-1.pontoon-peers:2380,pontoon-2=pontoon-2.pontoon-peers:2380
            - --initial-cluster-state=auto
            - --cluster-token=kubernetes
            - --listen-admin=unix:/run/pontoon/admin.sock
            - --initial-admin=admin
            - --tls-cert=/tls/client/tls.crt
            - --tls-key=/tls/client/tls.key
            - --tls-ca=/tls/client/ca.crt
            - --tls-client-auth
            - --tls-peer-cert=/tls/peer/tls.crt
            - --tls-peer-key=/tls/peer/tls.key
            - --tls-peer-ca=/tls/peer/ca.crt
            # The metrics name keyspaces. The probes need no certificate.
            - --metrics-client-ca=/tls/client/ca.crt
          env:
            # For `kubectl exec POD -- /pontoon COMMAND`.
            - { name: PONTOON_ENDPOINTS, value: "unix:/run/pontoon/admin.sock" }
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            # Empty unless the feature gate PodTopologyLabelsAdmission copies the label from the node.
            - name: PONTOON_ZONE
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
          # Gives the stores of a new cluster time to connect to each other before the liveness probe applies.
          startupProbe:
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 2
            failureThreshold: 60
          # Fails after a fatal error such as a disk failure, which needs a restart or a new disk.
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # Ready: the store can serve, and its replicas have caught up or have been rebuilt.
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop:
              # Clients are sent elsewhere before the store hands its leaderships over and stops.
              sleep: { seconds: 3 }
          resources:
            requests: { cpu: 250m, memory: 512Mi }
            limits: { memory: 4Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            # These two are no emptyDir, which would stop `kubectl drain`. /tmp is for restores and rewinds by `kubectl exec`.
            - { name: data, mountPath: /run/pontoon, subPath: run }
            - { name: data, mountPath: /tmp, subPath: tmp }
            - { name: client-tls, mountPath: /tls/client, readOnly: true }
            - { name: peer-tls, mountPath: /tls/peer, readOnly: true }
      # docs/src/in-kubernetes.md creates the secrets. They must have different CAs: a peer can read every keyspace.
      volumes:
        - { name: client-tls, secret: { secretName: pontoon-client-tls } }
        - { name: peer-tls, secret: { secretName: pontoon-peer-tls } }
  # Kept when the set is deleted or made smaller: the volumes hold the only copies of the data.
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }

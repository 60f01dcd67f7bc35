{{- if or (lt (int .Values.founders) 1) (lt (int .Values.replicas) (int .Values.founders)) }}
{{- fail "replicas must be at least founders, and founders at least 1: a new cluster starts only when all founders have met" }}
{{- end }}
{{- $name := include "pontoon.name" . }}
{{- range concat (.Values.extraArgs | default list) (.Values.extraEnv | default list) }}
{{- $text := toJson . }}
{{- if and (regexMatch "--(metrics-listen|listen-metrics-urls)|PONTOON_(METRICS_LISTEN|LISTEN_METRICS_URLS)" $text) (not (regexMatch "(0\\.0\\.0\\.0|\\[::\\]):2381" $text)) }}
{{- fail "the probes, the Service and the network policy expect the metrics at 0.0.0.0:2381; remove that setting from extraArgs or extraEnv" }}
{{- end }}
{{- end }}
{{- $hasKey := or .Values.backup.keySecret (include "pontoon.hasExtra" (dict "root" . "flag" "encryption-key|unencrypted")) }}
{{- if and .Values.backup.url (not $hasKey) (not .Values.backup.unencrypted) }}
{{- fail "backup.url needs a key, because the backup holds all data; set backup.keySecret, or backup.unencrypted=true to upload plaintext" }}
{{- end }}
{{- $authorities := include "pontoon.authorities" . | fromJson }}
{{- if and .Release.IsInstall (eq $authorities.client.secret $authorities.peer.secret) (not $authorities.peer.alsoTrusted) }}
{{- fail "tls.caSecrets.client and .peer must differ, because a peer can read every keyspace; leave tls.caSecrets.peer empty" }}
{{- end }}
{{- $mounted := include "pontoon.mountedAuthorities" . | fromJson }}
{{- $clientCa := hasKey $mounted "client" | ternary "/tls/client-ca/ca.crt" "/tls/client/ca.crt" }}
{{- $zones := .Values.zones | default (list "") }}
{{- if eq (int .Values.founders) 1 }}
# The stores that a sole founder with an empty volume asks first. A ConfigMap holds them, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-peers
  labels: {{- include "pontoon.labels" . | nindent 4 }}
data:
  {{- $peers := list }}
  {{- range $store := untilStep 1 (int .Values.replicas) 1 }}
  {{- $set := include "pontoon.set" (dict "root" $ "index" (mod $store (len $zones))) }}
  {{- $peers = append $peers (printf "%s-%d.%s:2380" $set (div $store (len $zones)) (include "pontoon.domain" $)) }}
  {{- end }}
  peers: {{ join "," $peers | quote }}
{{- end }}
{{- range $index, $zone := $zones }}
{{- $set := include "pontoon.set" (dict "root" $ "index" $index) }}
{{- with $ }}
{{- /* The API server would refuse the change too, but only after Helm has upgraded other objects. */}}
{{- range dig "spec" "volumeClaimTemplates" list (lookup "apps/v1" "StatefulSet" .Release.Namespace $set) }}
{{- $size := .spec.resources.requests.storage }}
{{- if ne (include "pontoon.bytes" $size) (include "pontoon.bytes" $.Values.storage.size) }}
{{- fail (printf "the StatefulSet %s cannot change its volume size from %v; to raise storage.size, see `Volume size` in docs/src/in-kubernetes.md" $set $size) }}
{{- end }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $set }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
  {{- with include "pontoon.separateNodes" . }}
  annotations: { pontoon/separate-nodes: {{ . }} }
  {{- end }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ include "pontoon.replicas" (dict "root" $ "index" $index) }}
  # The founders have to start together.
  podManagementPolicy: Parallel
  # Kubernetes would replace a pod while another store is unready. The maintenance pod replaces them instead.
  {{- if include "pontoon.hasRollingUpdates" . }}
  updateStrategy: { type: RollingUpdate, rollingUpdate: { partition: 100000 } }
  {{- else }}
  updateStrategy: { type: OnDelete, rollingUpdate: null }
  {{- end }}
  selector:
    matchLabels:
      {{- include "pontoon.selector" . | nindent 6 }}
      pontoon/set: {{ $set }}
  template:
    metadata:
      labels:
        {{- include "pontoon.labels" . | nindent 8 }}
        pontoon/set: {{ $set }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- $account := .Values.serviceAccount | default dict }}
      {{- if or $account.create $account.name }}
      serviceAccountName: {{ $account.name | default $name | quote }}
      {{- end }}
      automountServiceAccountToken: false
      # Service links would set variables named PONTOON_*, which a store reads as flags.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      {{- include "pontoon.pod" . | nindent 6 }}
      {{- with include "pontoon.affinity" . | fromJson }}
      affinity: {{ toJson . }}
      {{- end }}
      nodeSelector: {{ toJson (merge (ternary (dict "topology.kubernetes.io/zone" $zone) dict (ne $zone "")) .Values.nodeSelector) }}
      topologySpreadConstraints:
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "pontoon.selector" $ | nindent 14 }}
        {{- end }}
      containers:
        - name: pontoon
          image: {{ include "pontoon.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - serve
            - --name=$(POD_NAME)
            - --advertise-client=$(POD_NAME).{{ include "pontoon.domain" . }}:2379
            - --advertise-peer=$(POD_NAME).{{ include "pontoon.domain" . }}:2380
            - --initial-cluster={{ include "pontoon.founders" . }}
            - --initial-cluster-state=auto
            - --cluster-token={{ .Release.Namespace }}/{{ .Release.Name }}
            - --rebuild-after={{ .Values.rebuildAfter | default "off" }}
            - --listen-admin=unix:/run/pontoon/admin.sock,0.0.0.0:2382
            - --initial-admin=admin
            # For an image of release 0.4.
            - --close-new-keyspaces
            - --tls-cert=/tls/client/tls.crt
            - --tls-key=/tls/client/tls.key
            - --tls-ca={{ $clientCa }}
            - --tls-client-auth
            - --tls-peer-cert=/tls/peer/tls.crt
            - --tls-peer-key=/tls/peer/tls.key
            - --tls-peer-ca={{ hasKey $mounted "peer" | ternary "/tls/peer-ca/ca.crt" "/tls/peer/ca.crt" }}
            {{- if not (or .Values.monitoring.openMetrics (include "pontoon.hasExtra" (dict "root" . "flag" "metrics-client-ca|open-metrics"))) }}
            - --metrics-client-ca={{ $clientCa }}
            {{- end }}
            {{- if .Values.backup.url }}
            - {{ printf "--backup-to=%s" .Values.backup.url | quote }}
            - --backup-keep={{ .Values.backup.keep }}
            {{- end }}
            {{- with .Values.backup.standbyOf }}
            - {{ printf "--standby-of=%s" . | quote }}
            {{- end }}
            {{- if and .Values.backup.keySecret (or .Values.backup.url .Values.backup.standbyOf) }}
            - --encryption-key=/backup/key
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            # For `kubectl exec POD -- /pontoon COMMAND`.
            - { name: PONTOON_ENDPOINTS, value: "unix:/run/pontoon/admin.sock" }
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - name: PONTOON_ZONE
              {{- if $zone }}
              value: {{ quote $zone }}
              {{- else }}
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['topology.kubernetes.io/zone']" }
              {{- end }}
            {{- if eq (int .Values.founders) 1 }}
            - name: PONTOON_PEERS
              valueFrom:
                configMapKeyRef: { name: {{ $name }}-peers, key: peers }
            {{- end }}
            {{- /* These are variables, because an image of release 0.4 would reject the flags. */}}
            {{- if .Values.monitoring.openMetrics }}
            - { name: PONTOON_OPEN_METRICS, value: "true" }
            {{- end }}
            {{- if .Values.backup.unencrypted }}
            - { name: PONTOON_UNENCRYPTED, value: "true" }
            {{- end }}
            {{- if and (or $authorities.client.isGiven $authorities.peer.isGiven) (not .Values.tls.trustParentCAs) }}
            - { name: PONTOON_TLS_IGNORE_PARENT_CAS, value: "true" }
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          {{- with .Values.backup.credentialsSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
            - { name: admin, containerPort: 2382 }
          # A store answers probes only once it is a member, and one with an empty volume waits 30 s to be let in.
          startupProbe:
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 2
            failureThreshold: 150
          livenessProbe:
            httpGet: { path: /livez, port: metrics }
            periodSeconds: 10
            timeoutSeconds: 5
          # Ready means that the store can serve, and that its replicas have caught up or have been rebuilt.
          readinessProbe:
            httpGet: { path: /readyz, port: metrics }
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            preStop:
              sleep: { seconds: 3 }
          resources: {{ toJson .Values.resources }}
          securityContext: {{ include "pontoon.securityContext" . }}
          volumeMounts:
            - { name: data, mountPath: /data }
            # These two are no emptyDir, which would stop `kubectl drain`. /tmp is for restores and rewinds by `kubectl exec`.
            - { name: data, mountPath: /run/pontoon, subPath: run }
            - { name: data, mountPath: /tmp, subPath: tmp }
            - { name: client-tls, mountPath: /tls/client, readOnly: true }
            - { name: peer-tls, mountPath: /tls/peer, readOnly: true }
            {{- range $side, $secret := $mounted }}
            - { name: {{ $side }}-ca, mountPath: /tls/{{ $side }}-ca, readOnly: true }
            {{- end }}
            {{- if .Values.backup.keySecret }}
            - { name: backup-key, mountPath: /backup, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - { name: client-tls, secret: { secretName: {{ $name }}-client-tls } }
        - { name: peer-tls, secret: { secretName: {{ $name }}-peer-tls } }
        {{- range $side, $secret := $mounted }}
        # The CA's certificate, without its key.
        - { name: {{ $side }}-ca, secret: { secretName: {{ quote $secret }}, items: [{ key: tls.crt, path: ca.crt }] } }
        {{- end }}
        {{- with .Values.backup.keySecret }}
        - { name: backup-key, secret: { secretName: {{ quote . }} } }
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ quote .Values.storage.size }} }
{{- end }}
{{- end }}

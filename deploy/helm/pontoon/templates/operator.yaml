{{- /* `helm upgrade --reuse-values` from an earlier chart has no `operator` values. */}}
{{- if dig "operator" "enabled" false .Values.AsMap }}
{{- $name := printf "%s-operator" (include "pontoon.name" .) }}
{{- /* Names outside the release's namespace must not collide with those of another release. */}}
{{- $global := printf "%s.%s" .Release.Namespace $name }}
{{- $labels := include "pontoon.operator.labels" (dict "root" . "component" "controller") }}
{{- $subjects := list (dict "kind" "ServiceAccount" "name" $name "namespace" .Release.Namespace) | toJson }}
{{- $operator := .Values.operator }}
{{- /*
Clones, restores and imports each keep a copy of their keyspace in /tmp, the image's only writable directory. An emptyDir would stop
`kubectl drain`, so there is one only if the user insists on a read-only root.
*/}}
{{- $hasScratchVolume := get (.Values.securityContext | default dict) "readOnlyRootFilesystem" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  {{- with $operator.serviceAccountAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}
  labels: {{- $labels | nindent 4 }}
rules:
  - { apiGroups: [pontoon.dev], resources: [keyspaces], verbs: [get, list, watch, patch] }
  - { apiGroups: [pontoon.dev], resources: [keyspaces/status], verbs: [patch] }
  # A namespace's UID identifies its tenant. A RoleBinding grants this for its own namespace.
  - { apiGroups: [""], resources: [namespaces], verbs: [get] }
  # The controller reads Secrets only by name.
  - { apiGroups: [""], resources: [secrets], verbs: [get, create, patch, delete] }
{{- range $operator.namespaces | default (list "") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ if not . }}Cluster{{ end }}RoleBinding
metadata:
  name: {{ $global }}
  {{- with . }}
  namespace: {{ quote . }}
  {{- end }}
  labels: {{- $labels | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $global }} }
subjects: {{ $subjects }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
rules:
  - { apiGroups: [""], resources: [services], verbs: [get, list, watch, create, patch, delete] }
  # For operator.routeToReplicas, and for undoing its changes after it is turned off.
  - { apiGroups: [""], resources: [pods], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch, {{ if $operator.routeToReplicas }}create, {{ end }}patch, delete] }
  {{- if $operator.routeToReplicas }}
  # OpenShift needs this right for endpoints in the pods' network.
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices/restricted], verbs: [create] }
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects: {{ $subjects }}
{{- if $operator.kamaji }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}-kamaji
  labels: {{- $labels | nindent 4 }}
rules:
  - { apiGroups: [kamaji.clastix.io], resources: [datastores], verbs: [get, create, patch, delete] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}-kamaji
  labels: {{- $labels | nindent 4 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $global }}-kamaji }
subjects: {{ $subjects }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  # There is no leader election, so the old pod stops before the new one starts.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $labels | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "pontoon.operator.pod" . | nindent 6 }}
      initContainers:
        # Gives the controller a login of its own. Only an admin can add certificates to a keyspace.
        - name: register
          {{- include "pontoon.operator.container" . | nindent 10 }}
          command: [/pontoon]
          args:
            - operator
            - add
            - keyspace-controller
            - --role=admin
            - --certificate=keyspace-controller
            - --endpoints={{ include "pontoon.admin" . }}
            - --cacert=/admin/ca.crt
            - --cert=/admin/tls.crt
            - --key=/admin/tls.key
          volumeMounts:
            - { name: admin, mountPath: /admin, readOnly: true }
      containers:
        - name: controller
          {{- $container := include "pontoon.operator.container" . | fromYaml }}
          {{- if not $hasScratchVolume }}{{ $_ := set $container.securityContext "readOnlyRootFilesystem" false }}{{ end }}
          {{- toYaml $container | nindent 10 }}
          command: [/pontoon-operator]
          args:
            - run
            - --endpoint={{ include "pontoon.admin" . }}
            - --tls-dir=/tls
            - --pontoon=/pontoon
            - --store-namespace={{ .Release.Namespace }}
            - --store-selector=app.kubernetes.io/name=pontoon,app.kubernetes.io/instance={{ .Release.Name }}
            - --resync={{ $operator.resync | default "60s" }}
            {{- if $operator.routeToReplicas }}
            - --route-to-replicas
            {{- end }}
            {{- range $operator.namespaces }}
            - --namespaces={{ . }}
            {{- end }}
            {{- range $namespace, $keyspaces := $operator.grants }}
            {{- range $keyspaces }}
            - --grant={{ $namespace }}={{ . }}
            {{- end }}
            {{- end }}
            {{- range $operator.importWithoutCertificate }}
            - --import-without-certificate={{ . }}
            {{- end }}
            {{- if .Values.backup.url }}
            - {{ printf "--backup-url=%s" .Values.backup.url | quote }}
            {{- if .Values.backup.keySecret }}
            - --encryption-key=/backup/key
            {{- end }}
            {{- end }}
          {{- with .Values.extraEnv }}
          env: {{ toJson . }}
          {{- end }}
          {{- with .Values.backup.credentialsSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          volumeMounts:
            - { name: tls, mountPath: /tls, readOnly: true }
            {{- if $hasScratchVolume }}
            - { name: scratch, mountPath: /tmp }
            {{- end }}
            {{- if .Values.backup.keySecret }}
            - { name: backup-key, mountPath: /backup, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - { name: admin, secret: { secretName: {{ include "pontoon.name" . }}-admin } }
        - { name: tls, secret: { secretName: {{ $name }} } }
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
        {{- if $hasScratchVolume }}
        - { name: scratch, emptyDir: {} }
        {{- end }}
        {{- with .Values.backup.keySecret }}
        - { name: backup-key, secret: { secretName: {{ quote . }} } }
        {{- end }}
{{- end }}

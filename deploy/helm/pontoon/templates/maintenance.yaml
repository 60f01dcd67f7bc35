{{- $rolls := dig "rollout" "enabled" true .Values.AsMap }}
{{- $issues := eq .Values.tls.source "generated" }}
{{- if or $rolls $issues }}
{{- $name := printf "%s-maintenance" (include "pontoon.name" .) }}
{{- $labels := include "pontoon.operator.labels" (dict "root" . "component" "maintenance") }}
{{- $metadata := dict "name" $name "labels" (fromYaml $labels) | toJson }}
{{- $webhook := include "pontoon.guardsEvictions" . }}
{{- $authorities := include "pontoon.authorities" . | fromJson }}
apiVersion: v1
kind: ServiceAccount
metadata: {{ $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $metadata }}
rules:
  {{- if $rolls }}
  - { apiGroups: [apps], resources: [statefulsets], verbs: [list] }
  {{- if include "pontoon.hasRollingUpdates" . }}
  - { apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ include "pontoon.name" . }}], verbs: [patch] }
  {{- end }}
  - { apiGroups: [""], resources: [pods], verbs: [get, list, delete] }
  - { apiGroups: [""], resources: [pods/eviction], verbs: [create] }
  {{- end }}
  {{- if $issues }}
  - { apiGroups: [""], resources: [secrets], verbs: [create] }
  {{- range $authorities }}
  - { apiGroups: [""], resources: [secrets], resourceNames: [{{ quote .secret }}], verbs: [get] }
  - { apiGroups: [""], resources: [secrets], resourceNames: {{ keys .certificates | sortAlpha | toJson }}, verbs: [get, patch] }
  {{- end }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $metadata }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }
---
apiVersion: apps/v1
kind: Deployment
metadata: {{ $metadata }}
spec:
  # A rolling update keeps the old pods if the new image is broken. The pods need no coordination.
  replicas: {{ if $webhook }}2{{ else }}1{{ end }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "pontoon.operator.pod" . | nindent 6 }}
      {{- if $webhook }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- $labels | nindent 20 }}
      {{- end }}
      containers:
        - name: maintenance
          {{- include "pontoon.operator.container" . | nindent 10 }}
          command: [/pontoon-operator]
          args:
            - maintain
            - --store-namespace={{ .Release.Namespace }}
            {{- if $rolls }}
            - --roll=app.kubernetes.io/name=pontoon,app.kubernetes.io/instance={{ .Release.Name }}
            - --endpoint={{ include "pontoon.admin" . }}
            - --tls-dir=/admin
            {{- end }}
            {{- with $webhook }}
            - --webhook={{ . }}
            - --webhook-tls-dir=/webhook
            {{- end }}
            {{- if $issues }}
            {{- range $authorities }}
            - {{ printf "--authority=%s" (toJson .) | quote }}
            {{- end }}
            {{- end }}
          {{- if $webhook }}
          ports:
            - { name: webhook, containerPort: 8443 }
          # The pod listens once it has its certificate and the API server knows its CA.
          readinessProbe:
            tcpSocket: { port: webhook }
            periodSeconds: 5
          # The API server keeps calling a terminating pod for a moment.
          lifecycle:
            preStop:
              sleep: { seconds: 5 }
          {{- end }}
      {{- if $rolls }}
          volumeMounts:
            - { name: admin, mountPath: /admin, readOnly: true }
            {{- if $webhook }}
            - { name: webhook, mountPath: /webhook, readOnly: true }
            {{- end }}
      # The Secrets are optional, because this pod may be the one that creates them.
      volumes:
        - { name: admin, secret: { secretName: {{ include "pontoon.name" . }}-admin, optional: true } }
        {{- if $webhook }}
        # The stores' certificate names every Service of the namespace.
        - { name: webhook, secret: { secretName: {{ include "pontoon.name" . }}-client-tls, optional: true } }
        {{- end }}
      {{- end }}
{{- end }}

{{- $name := include "pontoon.name" . }}
{{- $labels := merge (include "pontoon.labels" . | fromYaml) .Values.monitoring.labels }}
{{- if .Values.monitoring.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels:
      {{- include "pontoon.selector" . | nindent 6 }}
      pontoon/service: peers
  endpoints:
    - port: metrics
      {{- $endpoint := dict }}
      {{- if not .Values.monitoring.openMetrics }}
      {{- $secret := printf "%s-metrics" $name }}
      {{- $endpoint = dict "scheme" "https" "tlsConfig" (dict
        "serverName" $name
        "ca" (dict "secret" (dict "name" $secret "key" "ca.crt"))
        "cert" (dict "secret" (dict "name" $secret "key" "tls.crt"))
        "keySecret" (dict "name" $secret "key" "tls.key")) }}
      {{- end }}
      {{- with include "pontoon.overridden" (list $endpoint .Values.monitoring.endpoint) | fromJson }}{{ toYaml . | nindent 6 }}{{ end }}
      # The alerts expect one job for each cluster, with a name that begins with `pontoon`.
      relabelings:
        - { action: replace, targetLabel: job, replacement: "pontoon/{{ .Release.Namespace }}/{{ .Release.Name }}" }
    - port: metrics
      {{- $_ := set $endpoint "params" (dict "of" (list "tenants")) }}
      {{- with include "pontoon.overridden" (list $endpoint .Values.monitoring.endpoint) | fromJson }}{{ toYaml . | nindent 6 }}{{ end }}
      relabelings:
        - { action: replace, targetLabel: job, replacement: "tenants-of-pontoon/{{ .Release.Namespace }}/{{ .Release.Name }}" }
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec: {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  labels:
    {{- include "pontoon.labels" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  pontoon.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}

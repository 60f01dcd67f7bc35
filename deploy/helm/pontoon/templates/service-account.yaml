{{- if dig "serviceAccount" "create" false .Values.AsMap }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Values.serviceAccount.name | default (include "pontoon.name" .) | quote }}
  labels: {{- include "pontoon.labels" . | nindent 4 }}
  annotations: {{ .Values.serviceAccount.annotations | default dict | toJson }}
{{- end }}

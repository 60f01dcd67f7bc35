{{- define "pontoon.name" -}}
{{ contains "pontoon" .Release.Name | ternary .Release.Name (printf "%s-pontoon" .Release.Name) | trunc 40 | trimSuffix "-" }}
{{- end }}

{{- define "pontoon.selector" -}}
app.kubernetes.io/name: pontoon
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "pontoon.labels" -}}
{{ include "pontoon.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "pontoon.domain" -}}
{{ include "pontoon.name" . }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The name of a StatefulSet. Takes `root`, and `index` into the zones. */}}
{{- define "pontoon.set" -}}
{{ include "pontoon.name" .root }}{{ if .root.Values.zones }}-z{{ .index }}{{ end }}
{{- end }}

{{/* The size of a StatefulSet: `replicas` are dealt out to the zones in turn. Takes `root` and `index`. */}}
{{- define "pontoon.replicas" -}}
{{- $sets := max 1 (len .root.Values.zones) -}}
{{ div (add (int .root.Values.replicas) (sub $sets (add1 .index))) $sets }}
{{- end }}

{{- define "pontoon.image" -}}
{{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion | toString) | quote }}
{{- end }}

{{/* The address of the admin API. */}}
{{- define "pontoon.admin" -}}
{{ include "pontoon.name" . }}.{{ .Release.Namespace }}.svc:2382
{{- end }}

{{/* The value of --initial-cluster. */}}
{{- define "pontoon.founders" -}}
{{- $sets := max 1 (len .Values.zones) }}
{{- $founders := list }}
{{- range $store := until (int .Values.founders) }}
{{- $pod := printf "%s-%d" (include "pontoon.set" (dict "root" $ "index" (mod $store $sets))) (div $store $sets) }}
{{- $founders = append $founders (printf "%s=%s.%s:2380" $pod $pod (include "pontoon.domain" $)) }}
{{- end }}
{{- join "," $founders }}
{{- end }}

{{/* The certificates as JSON, by the suffix of their Secret: the CA, the common name and the DNS names. */}}
{{- define "pontoon.certificates" -}}
{{- $pods := printf "*.%s" (include "pontoon.domain" .) }}
{{- $services := list (include "pontoon.name" .) (printf "*.%s.svc" .Release.Namespace) "localhost" }}
{{- $all := dict
  "peer-tls" (dict "ca" "peer" "name" "store" "dns" (list $pods))
  "client-tls" (dict "ca" "client" "name" "store" "dns" (concat (list $pods) $services .Values.tls.extraDnsNames))
  "admin" (dict "ca" "client" "name" "admin" "dns" list) }}
{{- if dig "operator" "enabled" false .Values.AsMap }}
{{- $_ := set $all "operator" (dict "ca" "client" "name" "keyspace-controller" "dns" list) }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/* The labels of the controller and of the scale-down hook, which the stores' selector must not match. Takes `root` and `component`. */}}
{{- define "pontoon.operator.labels" -}}
app.kubernetes.io/name: pontoon-operator
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .component }}
{{- end }}

{{- define "pontoon.operator.pod" -}}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  seccompProfile: { type: RuntimeDefault }
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
tolerations: {{ toJson .Values.tolerations }}
nodeSelector: {{ toJson .Values.nodeSelector }}
{{- end }}

{{- define "pontoon.operator.container" -}}
image: {{ include "pontoon.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources: {{ dig "operator" "resources" dict .Values.AsMap | toJson }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

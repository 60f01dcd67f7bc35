{{- if not (has .Values.tls.source (list "generated" "cert-manager" "existing")) }}
{{- fail "tls.source must be `generated`, `cert-manager` or `existing`" }}
{{- end }}
{{- /* If Helm cannot read the cluster, it cannot keep a CA either. The maintenance pod creates the Secrets then. */}}
{{- if and (eq .Values.tls.source "generated") (include "pontoon.readsCluster" .) }}
{{- range $authority := include "pontoon.authorities" . | fromJson }}
{{- $stored := lookup "v1" "Secret" $.Release.Namespace .secret }}
{{- $ca := "" }}
{{- if $stored }}
{{- $ca = buildCustomCert (get $stored.data "tls.crt") (get $stored.data "tls.key") }}
{{- else if .isGiven }}
{{- fail (printf "the CA's Secret %s does not exist; create it with tls.crt and tls.key" .secret) }}
{{- else }}
{{- $ca = genCA .secret 3650 }}
{{- end }}
{{- if not .isGiven }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ .secret }}
  labels: {{- include "pontoon.labels" $ | nindent 4 }}
  # The volumes outlive the release, and tenants' certificates depend on the CA.
  annotations: { helm.sh/resource-policy: keep }
data:
  tls.crt: {{ $ca.Cert | b64enc }}
  tls.key: {{ $ca.Key | b64enc }}
{{- end }}
{{- range $secret, $wanted := .certificates }}
{{- $inputs := list $wanted $ca.Cert $.Values.tls.days | toJson | sha256sum }}
{{- $existing := lookup "v1" "Secret" $.Release.Namespace $secret }}
{{- if and $existing (not (contains (nospace $ca.Cert) (dig "data" "ca.crt" "" $existing | b64dec | nospace))) }}
{{- if $stored }}
{{- fail (printf "ca.crt of the Secret %s lacks the CA of %s; to change the CA, first add it to tls.alsoTrusted" $secret $authority.secret) }}
{{- end }}
{{- fail (printf "the CA's Secret %s is missing, and clients would not trust a new CA; restore the Secret" $authority.secret) }}
{{- end }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $secret }}
  labels: {{- include "pontoon.labels" $ | nindent 4 }}
  # The certificate is issued again when its names, its CA or its lifetime change, or when this Secret is deleted.
  annotations: { pontoon/issued-for: {{ quote $inputs }} }
data:
  ca.crt: {{ printf "%s\n%s" (trim $ca.Cert) $authority.alsoTrusted | b64enc }}
  {{- if eq (dig "metadata" "annotations" "pontoon/issued-for" "" $existing) $inputs }}
  tls.crt: {{ get $existing.data "tls.crt" }}
  tls.key: {{ get $existing.data "tls.key" }}
  {{- else }}
  {{- $issued := genSignedCert $wanted.name nil $wanted.dns (int $.Values.tls.days) $ca }}
  tls.crt: {{ $issued.Cert | b64enc }}
  tls.key: {{ $issued.Key | b64enc }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}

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

{{/* The bytes of a quantity such as 1.5Gi, which the API server stores as 1536Mi. */}}
{{- define "pontoon.bytes" -}}
{{- $unit := regexFind "[a-zA-Z]*$" (toString .) }}
{{- $factors := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 }}
{{- mulf (trimSuffix $unit (toString .)) (get $factors $unit) | ceil | int64 }}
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
{{- if include "pontoon.issuesMetricsCertificate" . }}
{{- $_ := set $all "metrics" (dict "ca" "client" "name" "metrics" "dns" list) }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/* Not empty if a scraper gets a client certificate. */}}
{{- define "pontoon.issuesMetricsCertificate" -}}
{{- if or .Values.monitoring.certificate (and .Values.monitoring.serviceMonitor (not .Values.monitoring.openMetrics)) }}true{{ end }}
{{- end }}

{{/* Not empty if extraArgs or extraEnv sets a flag. Takes `root`, and `flag` as a regular expression. */}}
{{- define "pontoon.hasExtra" -}}
{{- $pattern := printf "--(%s)|PONTOON_(%s)" .flag (.flag | upper | replace "-" "_") }}
{{- if regexMatch $pattern (list .root.Values.extraArgs .root.Values.extraEnv | toJson) }}true{{ end }}
{{- end }}

{{/*
The user's CAs whose certificates the stores read from the CA's own Secret, as JSON by side. cert-manager writes the root to the
`ca.crt` of a certificate's Secret, and the root's other intermediates must not issue admins or peers.
*/}}
{{- define "pontoon.mountedAuthorities" -}}
{{- $all := dict }}
{{- if and (eq .Values.tls.source "cert-manager") (not .Values.tls.trustParentCAs) }}
{{- range $side, $authority := include "pontoon.authorities" . | fromJson }}
{{- if .isGiven }}{{ $_ := set $all $side .secret }}{{ end }}
{{- end }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/* The two CAs as JSON, each with its certificates. Peers and clients have separate CAs, because a peer can read every keyspace. */}}
{{- define "pontoon.authorities" -}}
{{- $name := include "pontoon.name" . }}
{{- $all := dict }}
{{- range $side := list "peer" "client" }}
{{- $certificates := dict }}
{{- range $suffix, $wanted := include "pontoon.certificates" $ | fromJson }}
{{- if eq $wanted.ca $side }}
{{- $_ := set $certificates (printf "%s-%s" $name $suffix) $wanted }}
{{- end }}
{{- end }}
{{- $given := dig "tls" "caSecrets" $side "" $.Values.AsMap }}
{{- $_ := set $all $side (dict
  "secret" ($given | default (printf "%s-%s-ca" $name $side))
  "isGiven" (not (empty $given))
  "alsoTrusted" (dig "tls" "alsoTrusted" $side "" $.Values.AsMap | default "")
  "days" (int $.Values.tls.days)
  "certificates" $certificates) }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/* The name of the cluster-wide objects of the eviction webhook; empty if it is off. */}}
{{- define "pontoon.guardsEvictions" -}}
{{- if and (dig "rollout" "enabled" true .Values.AsMap) (dig "rollout" "guardEvictions" true .Values.AsMap) -}}
{{ include "pontoon.name" . }}-evictions.{{ .Release.Namespace }}
{{- end }}
{{- end }}

{{/* Not empty if `lookup` works. Under `helm template` and Argo CD it returns nothing, not even an empty list. */}}
{{- define "pontoon.readsCluster" -}}
{{ if lookup "v1" "Secret" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{/*
Not empty if an earlier chart's StatefulSet still has rolling updates. Helm's server-side apply cannot change that to OnDelete, because
it does not own the defaulted field `rollingUpdate`. So this upgrade only pauses the rolling update, and the maintenance pod or the
next upgrade makes the change.
*/}}
{{- define "pontoon.hasRollingUpdates" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "pontoon.name" .) }}
{{- if eq (int (dig "spec" "updateStrategy" "rollingUpdate" "partition" -1 $live)) 0 }}true{{ end }}
{{- end }}

{{/*
Whether each store needs a node of its own: empty, `required`, or `default` if the user has not chosen. By default, an existing release
gets the rule only if its pods already meet it. Otherwise a replaced pod might find no node, or none that has its volume.
*/}}
{{- define "pontoon.separateNodes" -}}
{{- $chosen := .Values.separateNodes }}
{{- if kindIs "bool" $chosen }}
{{- if $chosen }}required{{ end }}
{{- else if not (kindIs "invalid" $chosen) }}
{{- fail "separateNodes must be true, false or unset" }}
{{- else }}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "pontoon.set" (dict "root" . "index" 0)) }}
{{- if and $live (not (dig "metadata" "annotations" "pontoon/separate-nodes" "" $live)) }}
{{- $nodes := list }}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
{{- $labels := dig "metadata" "labels" dict . }}
{{- if and (hasKey $labels "pontoon/set") (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) }}
{{- $nodes = append $nodes (dig "spec" "nodeName" "" .) }}
{{- end }}
{{- end }}
{{- /* A pod that is missing or has no node may belong on another's node. */}}
{{- if ge (compact $nodes | uniq | len) (int .Values.replicas) }}default{{ end }}
{{- else }}default{{ end }}
{{- end }}
{{- end }}

{{/* The stores' affinity as JSON. */}}
{{- define "pontoon.affinity" -}}
{{- $affinity := deepCopy (.Values.affinity | default dict) }}
{{- if include "pontoon.separateNodes" . }}
{{- $key := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $anti := get $affinity "podAntiAffinity" | default dict }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "pontoon.selector" . | fromYaml)) }}
{{- $_ := set $affinity "podAntiAffinity" (set $anti $key (append (get $anti $key | default list) $term)) }}
{{- end }}
{{- toJson $affinity }}
{{- end }}

{{/*
The pod settings that all pods share. The defaults are here, because `helm upgrade --reuse-values` ignores new ones in values.yaml.
The image sets the user. OpenShift assigns the user and the volumes' group itself, and rejects others.
*/}}
{{- define "pontoon.pod" -}}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- if not (or .Values.openShift (.Capabilities.APIVersions.Has "security.openshift.io/v1")) }}
{{- $_ := set $context "fsGroup" 65532 }}
{{- end -}}
securityContext: {{ include "pontoon.overridden" (list $context .Values.podSecurityContext) }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "pontoon.securityContext" -}}
{{- $context := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
{{- include "pontoon.overridden" (list $context .Values.securityContext) }}
{{- end }}

{{/* Takes a list of two dictionaries, and returns the first with the entries of the second, as JSON. A null removes an entry. */}}
{{- define "pontoon.overridden" -}}
{{- $result := first . }}
{{- range $key, $value := last . }}
{{- $result = kindIs "invalid" $value | ternary (omit $result $key) (set $result $key $value) }}
{{- end }}
{{- toJson $result }}
{{- end }}

{{/* The labels of every pod that is no store, which the stores' selector must not match. Takes `root` and `component`. */}}
{{- define "pontoon.operator.labels" -}}
app.kubernetes.io/name: pontoon-operator
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .component }}
{{- end }}

{{- define "pontoon.operator.pod" -}}
enableServiceLinks: false
{{ include "pontoon.pod" . }}
nodeSelector: {{ toJson .Values.nodeSelector }}
{{- end }}

{{- define "pontoon.operator.container" -}}
image: {{ include "pontoon.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
resources: {{ dig "operator" "resources" dict .Values.AsMap | toJson }}
securityContext: {{ include "pontoon.securityContext" . }}
{{- end }}

{{- /*
Removes surplus stores from the cluster before Kubernetes deletes their pods.

An upgrade runs the hook unless the StatefulSets are known not to shrink, so other upgrades do not depend on it. A rollback uses the
hooks of the revision that it returns to, which cannot know that, so it always runs the hook.
*/}}
{{- $name := printf "%s-scale-down" (include "pontoon.name" .) }}
{{- $labels := include "pontoon.operator.labels" (dict "root" . "component" "scale-down") }}
{{- $events := "pre-rollback" }}
{{- $sets := list }}
{{- $targets := list }}
{{- range $index := until (int (max 1 (len .Values.zones))) }}
{{- $set := include "pontoon.set" (dict "root" $ "index" $index) }}
{{- $wanted := include "pontoon.replicas" (dict "root" $ "index" $index) }}
{{- $live := lookup "apps/v1" "StatefulSet" $.Release.Namespace $set }}
{{- if or (not $live) (gt (int (dig "spec" "replicas" 0 $live)) (int $wanted)) }}
{{- $events = "pre-upgrade,pre-rollback" }}
{{- end }}
{{- $sets = append $sets $set }}
{{- $targets = append $targets (printf "%s=%s" $set $wanted) }}
{{- end }}
{{- $hook := dict "helm.sh/hook" $events "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := dict "name" $name "labels" (fromYaml $labels) "annotations" $hook | toJson }}
{{- /* Helm creates hooks of equal weight in the order of their kinds, so the Job comes last. */}}
apiVersion: v1
kind: ServiceAccount
metadata: {{ $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $metadata }}
rules:
  - { apiGroups: [apps], resources: [statefulsets], resourceNames: {{ toJson $sets }}, verbs: [get] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [delete] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $metadata }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }} }
---
apiVersion: batch/v1
kind: Job
{{- if include "pontoon.readsCluster" . }}
metadata: {{ $metadata }}
spec:
{{- else }}
{{- /* `kubectl apply` treats a hook as an ordinary Job, and cannot change a Job's pod template. */}}
{{- $digest := list .Chart.Version .Chart.AppVersion .Values | toJson | sha256sum | trunc 8 }}
metadata: {{ set (fromJson $metadata) "name" (printf "%s-%s" $name $digest) | toJson }}
spec:
  ttlSecondsAfterFinished: 3600
{{- end }}
  backoffLimit: 3
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      serviceAccountName: {{ $name }}
      restartPolicy: Never
      {{- include "pontoon.operator.pod" . | nindent 6 }}
      containers:
        - name: scale-down
          {{- include "pontoon.operator.container" . | nindent 10 }}
          command: [/pontoon-operator]
          args:
            - scale-down
            - --endpoint={{ include "pontoon.admin" . }}
            - --tls-dir=/admin
            - --store-namespace={{ .Release.Namespace }}
            {{- range $targets }}
            - {{ . }}
            {{- end }}
          volumeMounts:
            - { name: admin, mountPath: /admin, readOnly: true }
      volumes:
        # Argo CD runs the hook before the first install too, when there is no Secret and nothing to do.
        - { name: admin, secret: { secretName: {{ include "pontoon.name" . }}-admin, optional: true } }

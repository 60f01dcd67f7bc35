{{- if eq .Values.tls.source "cert-manager" }}
{{- $name := include "pontoon.name" . }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels: {{- include "pontoon.labels" . | nindent 4 }}
spec:
  selfSigned: {}
{{- range $side, $authority := include "pontoon.authorities" . | fromJson }}
{{- if .alsoTrusted }}
{{- fail "tls.alsoTrusted needs tls.source=generated, because cert-manager writes ca.crt itself" }}
{{- end }}
{{- if not .isGiven }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $side }}-ca
  labels: {{- include "pontoon.labels" $ | nindent 4 }}
spec:
  isCA: true
  commonName: {{ $name }}-{{ $side }}-ca
  secretName: {{ $name }}-{{ $side }}-ca
  duration: 87600h
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never }
  issuerRef: { name: {{ $name }}-self-signed }
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-{{ $side }}
  labels: {{- include "pontoon.labels" $ | nindent 4 }}
spec:
  ca: { secretName: {{ quote .secret }} }
{{- end }}
{{- range $suffix, $wanted := include "pontoon.certificates" . | fromJson }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $suffix }}
  labels: {{- include "pontoon.labels" $ | nindent 4 }}
spec:
  commonName: {{ $wanted.name }}
  dnsNames: {{ toJson $wanted.dns }}
  secretName: {{ $name }}-{{ $suffix }}
  duration: {{ mul 24 (int $.Values.tls.days) }}h
  usages: [digital signature, server auth, client auth]
  privateKey: { algorithm: ECDSA, size: 256, encoding: PKCS8 }
  issuerRef: { name: {{ $name }}-{{ $wanted.ca }} }
{{- end }}
{{- end }}

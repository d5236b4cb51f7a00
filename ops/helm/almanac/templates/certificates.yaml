{{- if eq .Values.tls.source "cert-manager" }}
{{- $name := include "almanac.name" . }}
{{- if not .Values.tls.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels: {{- include "almanac.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels: {{- include "almanac.labels" . | nindent 4 }}
spec:
  isCA: true
  commonName: {{ $name }} CA
  secretName: {{ $name }}-ca
  duration: 87600h
  # The renewed CA keeps its key, so that certificates from before and after the renewal trust each other.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  labels: {{- include "almanac.labels" . | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-ca}
{{- end }}

{{- $secrets := dict "node" (include "almanac.nodeSecret" .) "root" (include "almanac.rootSecret" .) }}
{{- if .Values.serviceMonitor.enabled }}
{{- $_ := set $secrets "prometheus" (include "almanac.metricsSecret" .) }}
{{- end }}
{{- if (.Values.outbox).enabled }}
{{- $_ := set $secrets "relay" (include "almanac.relaySecret" .) }}
{{- end }}
{{- range $commonName, $secret := $secrets }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $commonName }}
  labels: {{- include "almanac.labels" $ | nindent 4 }}
spec:
  commonName: {{ $commonName }}
  secretName: {{ quote $secret }}
  duration: 8760h
  # Nodes warn about a certificate that expires within 30 days.
  renewBefore: 1440h
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {{ $.Values.tls.issuerRef | default (dict "kind" "Issuer" "name" (print $name "-ca")) | toJson }}
  {{- if eq $commonName "node" }}
  usages: [digital signature, server auth, client auth]
  dnsNames:
    - "*.{{ include "almanac.peers" $ }}"
    - {{ include "almanac.host" $ }}
    - {{ $name }}.{{ $.Release.Namespace }}.svc
    - {{ $name }}.{{ $.Release.Namespace }}
    - {{ $name }}
    - localhost # for kubectl port-forward
    {{- range $.Values.tls.extraNames }}
    - {{ quote . }}
    {{- end }}
  ipAddresses: [127.0.0.1]
  {{- else }}
  usages: [digital signature, client auth]
  {{- end }}
{{- end }}
{{- end }}

{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "almanac.name" . }}
  labels: {{ merge (dict) .Values.serviceMonitor.labels (include "almanac.labels" . | fromYaml) | toJson }}
spec:
  # Only the headless service has all these labels, so each node is scraped once.
  selector:
    matchLabels: {{- include "almanac.nodeLabels" . | nindent 6 }}
  endpoints:
    - port: http
      interval: {{ quote .Values.serviceMonitor.interval }}
      relabelings:
        # The alerts and the dashboard need one job for each cluster, and names that survive a restart.
        - {action: replace, targetLabel: job, replacement: "{{ .Release.Namespace }}/{{ include "almanac.name" . }}"}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
      {{- if include "almanac.tls" . }}
      {{- $secret := include "almanac.metricsSecret" . | quote }}
      scheme: https
      tlsConfig:
        serverName: {{ include "almanac.host" . }}
        ca: {secret: {name: {{ $secret }}, key: ca.crt}}
        cert: {secret: {name: {{ $secret }}, key: tls.crt}}
        keySecret: {name: {{ $secret }}, key: tls.key}
      {{- end }}
{{- end }}

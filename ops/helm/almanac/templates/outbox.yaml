{{- define "almanac.outboxLabels" -}}
{{ include "almanac.labels" . }}
app.kubernetes.io/component: outbox
{{- end -}}

{{- /* After an upgrade with --reuse-values, the section may be missing. */}}
{{- $outbox := .Values.outbox | default dict }}
{{- if $outbox.enabled }}
{{- $name := printf "%s-outbox" (include "almanac.name" .) }}
{{- $tls := include "almanac.tls" . }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "almanac.outboxLabels" . | nindent 4 }}
spec:
  replicas: {{ int $outbox.replicas }}
  selector:
    matchLabels: {{- include "almanac.outboxLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "almanac.outboxLabels" . | nindent 8 }}
    spec:
      {{- include "almanac.pod" . | nindent 6 }}
      containers:
        - name: relay
          {{- include "almanac.container" . | nindent 10 }}
          {{- $args := list "outbox" "relay" "--http=:7403" }}
          {{- with $outbox.keepApplied }}
          {{- $args = append $args (printf "--keep-applied=%s" .) }}
          {{- end }}
          args: {{ concat $args $outbox.args | toJson }}
          env:
            - {name: ALMANAC_ENDPOINTS, value: "{{ include "almanac.host" . }}:7400"}
            {{- if $tls }}
            - {name: ALMANAC_CERTS, value: /certs/relay}
            {{- end }}
            {{- if .Values.trustedCAs }}
            - {name: SSL_CERT_DIR, value: "/etc/ssl/certs:/certs/trusted"}
            {{- end }}
          envFrom:
            - secretRef: {name: {{ required "set outbox.envSecret to a secret with DATABASE_URL" $outbox.envSecret | quote }}}
          ports: [{name: http, containerPort: 7403}]
          # There is no liveness probe, because a restart does not help while a side is down.
          readinessProbe:
            httpGet: {path: /healthz, port: http}
            timeoutSeconds: 5
          resources: {{ toJson $outbox.resources }}
          volumeMounts:
            {{- if $tls }}
            - {name: certs, mountPath: /certs/relay, readOnly: true}
            {{- end }}
            {{- if .Values.trustedCAs }}
            - {name: trusted-cas, mountPath: /certs/trusted, readOnly: true}
            {{- end }}
      # The database's roles act with the relay's permissions, so it does not get root's certificate.
      volumes:
        {{- if $tls }}
        - {name: certs, secret: {secretName: {{ include "almanac.relaySecret" . | quote }}, defaultMode: 0440}}
        {{- end }}
        {{- with .Values.trustedCAs }}
        - {{ merge (dict "name" "trusted-cas") . | toJson }}
        {{- end }}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "almanac.outboxLabels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "almanac.outboxLabels" . | nindent 4 }}
  ports: [{name: http, port: 7403}]
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ merge (dict) .Values.serviceMonitor.labels (include "almanac.labels" . | fromYaml) | toJson }}
spec:
  selector:
    matchLabels: {{- include "almanac.outboxLabels" . | nindent 6 }}
  endpoints:
    - port: http
      interval: {{ quote .Values.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: "{{ .Release.Namespace }}/{{ $name }}"}
{{- end }}
{{- end }}

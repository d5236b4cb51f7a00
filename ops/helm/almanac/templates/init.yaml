{{- define "almanac.initSpec" -}}
backoffLimit: 20
template:
  metadata:
    labels: {{- include "almanac.labels" . | nindent 6 }}
  spec:
    {{- include "almanac.pod" . | nindent 4 }}
    restartPolicy: OnFailure
    containers:
      - name: init
        {{- include "almanac.container" . | nindent 8 }}
        args: [init, --expect={{ int .Values.replicas }}, --wait=1h]
        env:
          - {name: ALMANAC_ENDPOINTS, value: "{{ include "almanac.name" . }}-0.{{ include "almanac.peers" . }}:7400"}
          {{- include "almanac.certsVariable" . | nindent 10 }}
        resources:
          requests: {cpu: 10m, memory: 64Mi}
          limits: {memory: 128Mi}
        volumeMounts: {{- include "almanac.mounts" . | nindent 10 }}
    volumes: {{- include "almanac.volumes" . | nindent 6 }}
{{- end -}}

{{- if .Values.replicas }}
{{- $spec := include "almanac.initSpec" . }}
# This is not a hook: `helm install --wait` runs hooks after the pods are ready, which they cannot be
# without this job. A job cannot be changed, so each revision has its own. It does nothing to a
# cluster that already exists.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "almanac.name" . }}-init-{{ print .Release.Revision $spec | sha256sum | trunc 8 }}
  labels: {{- include "almanac.labels" . | nindent 4 }}
spec: {{- $spec | nindent 2 }}
{{- end }}

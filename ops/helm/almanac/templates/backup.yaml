{{- define "almanac.backupContainer" -}}
{{ include "almanac.container" . }}
env:
  - {name: ALMANAC_ENDPOINTS, value: "{{ include "almanac.host" . }}:7400"}
  {{- include "almanac.certsVariable" . | nindent 2 }}
{{- with .Values.backup.envSecret }}
envFrom: [{secretRef: {name: {{ quote . }}}}]
{{- end }}
resources: {{ toJson .Values.backup.resources }}
volumeMounts:
  {{- include "almanac.mounts" . | nindent 2 }}
  {{- if .Values.backup.volumeClaim }}
  - {name: backups, mountPath: /backups}
  {{- end }}
  {{- if .Values.backup.keySecret }}
  - {name: key, mountPath: /key, readOnly: true}
  {{- end }}
{{- end -}}

{{- define "almanac.backupPod" -}}
{{ include "almanac.pod" . }}
{{- with .Values.backup.serviceAccountName }}
serviceAccountName: {{ quote . }}
{{- end }}
volumes:
  {{- include "almanac.volumes" . | nindent 2 }}
  {{- with .Values.backup.volumeClaim }}
  - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
  {{- end }}
  {{- with .Values.backup.keySecret }}
  - {name: key, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
  {{- end }}
{{- end -}}

{{- define "almanac.backupLabels" -}}
{{ include "almanac.labels" . }}
app.kubernetes.io/component: backup
{{- end -}}

{{- $backup := .Values.backup }}
{{- if $backup.enabled }}
{{- if eq (empty $backup.s3) (empty $backup.volumeClaim) }}
{{- fail "set either backup.s3 or backup.volumeClaim" }}
{{- end }}
{{- $location := list ($backup.s3 | default "/backups/almanac") }}
{{- if $backup.keySecret }}{{ $location = append $location "--key-file=/key/backup.key" }}{{ end }}
{{- if $backup.every }}
{{- $run := list "backup" "run" (print "--every=" $backup.every) (print "--keep=" $backup.keep) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "almanac.name" . }}-backup
  labels: {{- include "almanac.backupLabels" . | nindent 4 }}
spec:
  replicas: 1
  # A second pod might be unable to mount the volume.
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "almanac.backupLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "almanac.backupLabels" . | nindent 8 }}
    spec:
      {{- include "almanac.backupPod" . | nindent 6 }}
      containers:
        - name: run
          args: {{ concat $run ($backup.args | default list) $location | toJson }}
          {{- include "almanac.backupContainer" . | nindent 10 }}
{{- else }}
{{- if $backup.args }}
{{- fail "backup.args needs backup.every" }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "almanac.name" . }}-backup
  labels: {{- include "almanac.labels" . | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: {{ int $backup.deadlineSeconds }}
      template:
        metadata:
          labels: {{- include "almanac.labels" . | nindent 12 }}
        spec:
          {{- include "almanac.backupPod" . | nindent 10 }}
          restartPolicy: Never
          # The image has no shell. As an init container, the backup must succeed before the pruning starts.
          initContainers:
            - name: create
              args: {{ concat (list "backup" "create") $location | toJson }}
              {{- include "almanac.backupContainer" . | nindent 14 }}
          containers:
            - name: prune
              args: {{ concat (list "backup" "prune" (print "--keep=" $backup.keep)) $location | toJson }}
              {{- include "almanac.backupContainer" . | nindent 14 }}
{{- end }}
{{- end }}

{{/* The name always contains "almanac", because the alert rules look for it in the name of the Prometheus job. */}}
{{- define "almanac.name" -}}
{{- $name := ternary .Release.Name (printf "%s-almanac" .Release.Name) (contains "almanac" .Release.Name) -}}
{{- if gt (len $name) 45 -}}
{{- fail (printf "the name %s must have at most 45 characters; choose a shorter release name" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* The DNS name of the service for clients. */}}
{{- define "almanac.host" -}}
{{ include "almanac.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The DNS name of the headless service. Each pod has a name below it. */}}
{{- define "almanac.peers" -}}
{{ include "almanac.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "almanac.labels" -}}
app.kubernetes.io/name: almanac
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* Selects the nodes' pods, but not those of jobs. */}}
{{- define "almanac.nodeLabels" -}}
{{ include "almanac.labels" . }}
app.kubernetes.io/component: node
{{- end -}}

{{/* Is empty if TLS is off. */}}
{{- define "almanac.tls" -}}
{{- if ne (required "set tls.source to cert-manager, secrets or none" .Values.tls.source) "none" }}true{{ end -}}
{{- end -}}

{{- define "almanac.nodeSecret" -}}
{{ .Values.tls.nodeSecret | default (printf "%s-node" (include "almanac.name" .)) }}
{{- end -}}

{{- define "almanac.rootSecret" -}}
{{ .Values.tls.rootSecret | default (printf "%s-root" (include "almanac.name" .)) }}
{{- end -}}

{{- define "almanac.metricsSecret" -}}
{{ .Values.tls.metricsSecret | default (printf "%s-prometheus" (include "almanac.name" .)) }}
{{- end -}}

{{- define "almanac.relaySecret" -}}
{{ .Values.tls.relaySecret | default (printf "%s-relay" (include "almanac.name" .)) }}
{{- end -}}

{{/* The fields that all pods share. */}}
{{- define "almanac.pod" -}}
# A service's variables, such as ALMANAC_PORT, could be mistaken for settings.
enableServiceLinks: false
automountServiceAccountToken: false
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end -}}

{{/* The fields that all containers share. */}}
{{- define "almanac.container" -}}
{{- $repository := required "set image.repository to your build of the image" .Values.image.repository -}}
image: {{ printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* Nodes and jobs have these volumes, mounts and variables, so that their commands run as the user root. */}}
{{- define "almanac.volumes" -}}
- {name: tmp, emptyDir: {}}
{{- with .Values.trustedCAs }}
- {{ merge (dict "name" "trusted-cas") . | toJson }}
{{- end }}
{{- if include "almanac.tls" . }}
- {name: root-certs, secret: {secretName: {{ include "almanac.rootSecret" . | quote }}, defaultMode: 0440}}
{{- end }}
{{- end -}}

{{- define "almanac.mounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if .Values.trustedCAs }}
- {name: trusted-cas, mountPath: /certs/trusted, readOnly: true}
{{- end }}
{{- if include "almanac.tls" . }}
- {name: root-certs, mountPath: /certs/root, readOnly: true}
{{- end }}
{{- end -}}

{{- define "almanac.certsVariable" -}}
{{- if include "almanac.tls" . -}}
- {name: ALMANAC_CERTS, value: /certs/root}
{{- end -}}
{{- if .Values.trustedCAs }}
- {name: SSL_CERT_DIR, value: "/etc/ssl/certs:/certs/trusted"}
{{- end -}}
{{- end -}}

{{- $name := include "almanac.name" . }}
{{- $tls := include "almanac.tls" . }}
{{- $scheme := ternary "HTTP" "HTTPS" (empty $tls) }}
{{- $host := printf "$(POD_NAME).%s" (include "almanac.peers" .) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "almanac.nodeLabels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-peers
  # No node is ready without a quorum, so the pods must start together. Updates still go one by one.
  podManagementPolicy: Parallel
  # Gives DNS caches time to learn a pod's new address before the next pod stops.
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "almanac.nodeLabels" . | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (include "almanac.nodeLabels" . | fromYaml) .Values.podLabels | toJson }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "almanac.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.zones.whenUnsatisfiable }}
          labelSelector:
            matchLabels: {{- include "almanac.nodeLabels" . | nindent 14 }}
      {{- if .Values.oneNodePerMachine }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "almanac.nodeLabels" . | nindent 18 }}
      {{- end }}
      containers:
        - name: almanac
          {{- include "almanac.container" . | nindent 10 }}
          # Nothing here depends on the number of replicas, so scaling restarts no pod.
          args:
            - start
            # The root of a volume may contain lost+found.
            - --data-dir=/data/node
            - --listen=0.0.0.0:7400
            - --peer=0.0.0.0:7401
            - --http=0.0.0.0:7402
            - --advertise={{ $host }}:7400
            - --advertise-peer={{ $host }}:7401
            - --join=dns:{{ include "almanac.peers" . }}:7401
            - {{ ternary "--insecure" "--certs=/certs/node" (empty $tls) }}
            {{- if .Values.zones.locality }}
            - --locality=zone=$(ZONE)
            {{- end }}
            {{- range $flag, $value := .Values.config }}
            {{- if has $flag (list "data-dir" "listen" "peer" "http" "advertise-peer" "join" "certs") }}
            {{- fail (printf "the chart sets --%s itself; remove config.%s" $flag $flag) }}
            {{- end }}
            {{- if kindIs "slice" $value }}{{ $value = join "," $value }}{{ end }}
            - {{ printf "--%s=%s" $flag (ternary $value (toJson $value) (kindIs "string" $value)) | quote }}
            {{- end }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- if .Values.zones.locality }}
            - {name: ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            {{- end }}
            - {name: ALMANAC_ENDPOINTS, value: "{{ $host }}:7400"}
            {{- include "almanac.certsVariable" . | nindent 12 }}
            {{- range .Values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: http, containerPort: 7402}
          # A node serves no probe until it has opened its stores, which can include a repair.
          startupProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1800
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Rolling updates and the disruption budget wait for this probe.
          readinessProbe:
            httpGet: {path: "/readyz?caught-up", port: http, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          # The service needs a moment to stop sending new connections to a terminating pod.
          lifecycle:
            preStop: {sleep: {seconds: 5}}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- include "almanac.mounts" . | nindent 12 }}
            {{- if $tls }}
            - {name: node-certs, mountPath: /certs/node, readOnly: true}
            {{- end }}
      volumes:
        {{- include "almanac.volumes" . | nindent 8 }}
        {{- if $tls }}
        - {name: node-certs, secret: {secretName: {{ include "almanac.nodeSecret" . | quote }}, defaultMode: 0440}}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ quote .Values.storage.size }}

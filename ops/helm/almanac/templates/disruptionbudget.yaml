apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "almanac.name" . }}
  labels: {{- include "almanac.labels" . | nindent 4 }}
spec:
  # Any two nodes may share a range, however large the cluster is.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "almanac.nodeLabels" . | nindent 6 }}

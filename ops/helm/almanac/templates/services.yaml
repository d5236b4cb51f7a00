apiVersion: v1
kind: Service
metadata:
  name: {{ include "almanac.name" . }}
  labels: {{- include "almanac.labels" . | nindent 4 }}
spec:
  selector: {{- include "almanac.nodeLabels" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc}
    - {name: http, port: 7402, targetPort: http}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "almanac.name" . }}-peers
  labels: {{- include "almanac.nodeLabels" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "almanac.nodeLabels" . | nindent 4 }}
  ports:
    - {name: grpc, port: 7400, targetPort: grpc}
    - {name: peer, port: 7401, targetPort: peer}
    - {name: http, port: 7402, targetPort: http}

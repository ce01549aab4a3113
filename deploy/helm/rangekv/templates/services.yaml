# Gives each pod its DNS name, also before it is ready: pods must find each other to get ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "rangekv.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "rangekv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "rangekv.selector" . | nindent 4 }}
  ports:
    - {name: grpc, port: 50051, appProtocol: tcp}
    - {name: redis, port: 6379}
    - {name: status, port: 8080}
---
# Every ready pod serves all keys.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "rangekv.name" . }}-client
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "rangekv.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {{- include "rangekv.selector" . | nindent 4 }}
  ports:
    - {name: redis, port: 6379}
    - {name: dynamo, port: 8000}
    - {name: kv, port: 9080}

{{- if (.Values.networkPolicy).enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "rangekv.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "rangekv.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "rangekv.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "rangekv.selector" . | nindent 14 }}
        - podSelector:
            matchLabels: {{- include "rangekv.adminSelector" . | nindent 14 }}
    {{- /* An empty `from` would admit everybody. */}}
    {{- with .Values.networkPolicy.clients }}
    - from: {{ toJson . }}
      ports: [{port: redis}, {port: dynamo}, {port: kv}]
    {{- end }}
    {{- with .Values.networkPolicy.monitors }}
    - from: {{ toJson . }}
      ports: [{port: status}]
    {{- end }}
{{- end }}

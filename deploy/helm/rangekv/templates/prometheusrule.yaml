{{- if (.Values.prometheusRule).enabled }}
{{- if not .Values.serviceMonitor.enabled }}
{{- fail "prometheusRule.enabled needs serviceMonitor.enabled" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "rangekv.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{ merge (include "rangekv.labels" . | fromYaml) .Values.prometheusRule.labels | toJson }}
spec: {{ .Files.Get "files/alerts.yml" | fromYaml | toJson }}
{{- end }}

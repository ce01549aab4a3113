{{- $name := include "rangekv.name" . }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 }}
{{- $leaving := untilStep (int .Values.replicas) (int $running) 1 }}
{{- if $leaving }}
# Moves all replicas off the pods that leave. Helm shrinks the StatefulSet only after this Job has succeeded.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-drain
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "rangekv.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    metadata:
      labels: {{ include "rangekv.adminLabels" . }}
    spec:
      {{- include "rangekv.pod" . | nindent 6 }}
      restartPolicy: Never
      # `ctl` repeats its order while it waits, so a deleted Job must end at once.
      terminationGracePeriodSeconds: 1
      containers:
        {{- range $leaving }}
        - name: drain-{{ . }}
          {{- include "rangekv.adminContainer" $ | nindent 10 }}
          command: [/app, ctl, store, drain, {{ $name }}-{{ . }}, --wait=24h, --timeout=1m]
        {{- end }}
      {{- if .Values.tls.secret }}
      volumes: {{- include "rangekv.certsVolume" . | nindent 8 }}
      {{- end }}
{{- end }}

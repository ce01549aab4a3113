{{- $name := include "rangekv.name" . }}
{{- $backup := .Values.backup }}
# `helm test` passes if no health check is critical, the cluster survives the loss of a pod, and a backup has a restore point.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  namespace: {{ quote .Release.Namespace }}
  labels: {{ include "rangekv.adminLabels" . }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "rangekv.pod" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: status
      {{- include "rangekv.adminContainer" . | nindent 6 }}
      command: [/app, ctl, status]
    - name: quorum
      {{- include "rangekv.adminContainer" . | nindent 6 }}
      command: [/app, ctl, store, can-stop, {{ $name }}-0, --dry-run, --wait=2m]
    {{- if $backup.to }}
    - name: backup
      {{- include "rangekv.container" . | nindent 6 }}
      command: [/app, backup, list, {{ printf "--from=%s" $backup.to | quote }}]
      resources:
        requests: {cpu: 10m, memory: 256Mi}
        limits: {memory: 256Mi}
      envFrom:
        {{- with $backup.credentialsSecret }}
        - secretRef: {name: {{ quote . }}}
        {{- end }}
        {{- range .Values.extraEnvFrom }}
        - {{ toJson . }}
        {{- end }}
      env:
        {{- if $backup.keySecret }}
        - {name: RANGEKV_BACKUP_KEY, value: /etc/rangekv/certs/backup.key}
        {{- end }}
        {{- range .Values.extraEnv }}
        - {{ toJson . }}
        {{- end }}
      volumeMounts:
        {{- if $backup.keySecret }}
        - {name: certs, mountPath: /etc/rangekv/certs, readOnly: true}
        {{- end }}
        {{- if $backup.claim }}
        - {name: backups, mountPath: /backups}
        {{- end }}
        {{- range .Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
    {{- end }}
  volumes:
    {{- if or .Values.tls.secret $backup.keySecret }}
    {{- include "rangekv.certsVolume" . | nindent 4 }}
    {{- end }}
    {{- with $backup.claim }}
    - name: backups
      persistentVolumeClaim: {claimName: {{ quote . }}}
    {{- end }}
    {{- range .Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}

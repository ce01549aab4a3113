{{- $name := include "rangekv.name" . }}
{{- $backup := .Values.backup }}
{{- if and $backup.to .Values.tls.secret (not $backup.keySecret) (not (has "--backup-unencrypted" .Values.extraArgs)) }}
{{- fail (printf "with TLS, backup.to %q needs backup.keySecret, or --backup-unencrypted in extraArgs" $backup.to) }}
{{- end }}
{{- if and (hasPrefix "/" $backup.to) (not $backup.claim) }}
{{- fail (printf "backup.to %q is a directory, and needs backup.claim" $backup.to) }}
{{- end }}
# Pod 0 founds a cluster only when every pod of this list has answered that it belongs to none. So one surviving volume prevents a
# second cluster, even while its pod is down. The list is not in the pod template, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "rangekv.labels" . | nindent 4 }}
data:
  JOIN_ADDR: {{ include "rangekv.addresses" . }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "rangekv.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  # No pod gets ready without a quorum, so all must start together. Updates still go pod by pod.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "rangekv.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (include "rangekv.selector" . | fromYaml) .Values.podLabels (.Values.commonLabels | default dict) | toJson }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "rangekv.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add .Values.stopWaitSeconds 60 }}
      {{- if or .Values.onePodPerMachine .Values.nodeAffinity }}
      affinity:
      {{- end }}
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{ toJson . }}
        {{- end }}
      {{- if .Values.onePodPerMachine }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "rangekv.selector" . | nindent 18 }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.zoneSpread }}
          labelSelector:
            matchLabels: {{- include "rangekv.selector" . | nindent 14 }}
      containers:
        - name: rangekv
          {{- include "rangekv.container" . | nindent 10 }}
          command: [/app, start]
          args:
            - --id=$(POD_NAME)
            - --address=0.0.0.0:50051
            - --advertise-address=$(POD_NAME).{{ include "rangekv.domain" . }}:50051
            - --data-dir=/data/rangekv
            - --log-format=json
            - --bootstrap
            {{- if .Values.tls.secret }}
            - --open=health
            {{- end }}
            {{- if $backup.to }}
            - {{ printf "--backup-to=%s" $backup.to | quote }}
            - --backup-keep={{ $backup.keep }}
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          envFrom:
            - configMapRef: {name: {{ $name }}}
            {{- with $backup.credentialsSecret }}
            - secretRef: {name: {{ quote . }}}
            {{- end }}
            {{- range .Values.extraEnvFrom }}
            - {{ toJson . }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # Kubernetes copies this label from the machine to the pod, since 1.35.
            - name: RANGEKV_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            # The preStop hook calls its own pod by this name. `helm uninstall` deletes the name, which ends the hook's wait.
            - name: RANGEKV_ENDPOINTS
              value: $(POD_NAME).{{ include "rangekv.domain" . }}:50051
            {{- if .Values.tls.secret }}
            - {name: RANGEKV_SECURE, value: /etc/rangekv/certs}
            {{- end }}
            {{- if $backup.keySecret }}
            - {name: RANGEKV_BACKUP_KEY, value: /etc/rangekv/certs/backup.key}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: grpc, containerPort: 50051}
            - {name: redis, containerPort: 6379}
            - {name: dynamo, containerPort: 8000}
            - {name: status, containerPort: 8080}
            - {name: kv, containerPort: 9080}
          # A rolling update ignores the disruption budget, and may delete a pod while another is down. This hook keeps the quorum then.
          # It removes no member, because it can't tell a restart from a pod that leaves.
          lifecycle:
            preStop:
              exec:
                command: [/app, ctl, store, can-stop, --wait={{ int .Values.stopWaitSeconds }}s, --timeout=45s]
          # A restarted pod is ready when its replicas have caught up. There is no liveness probe: a node exits by itself after a
          # fatal error, and /health fails for a full or hanging disk, which no restart mends.
          readinessProbe:
            httpGet: {path: "/ready?strict=1", port: status}
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: scratch, mountPath: /run/rangekv, subPath: run}
            - {name: scratch, mountPath: /tmp, subPath: tmp}
            {{- if or .Values.tls.secret $backup.keySecret }}
            - {name: certs, mountPath: /etc/rangekv/certs, readOnly: true}
            {{- end }}
            {{- if $backup.claim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- range .Values.extraContainers }}
        - {{ toJson . }}
        {{- end }}
      {{- with .Values.initContainers }}
      initContainers: {{ toJson . }}
      {{- end }}
      volumes:
        - {name: scratch, emptyDir: {}}
        {{- if or .Values.tls.secret $backup.keySecret }}
        {{- include "rangekv.certsVolume" . | nindent 8 }}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
        {{- with $backup.claim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        {{- with .Values.storage.annotations }}
        annotations: {{ toJson . }}
        {{- end }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}

{{/* The name of the StatefulSet and its headless Service. Kubernetes appends 11 characters to it in a label of at most 63. */}}
{{- define "rangekv.name" -}}
{{- $name := ternary .Release.Name (printf "%s-rangekv" .Release.Name) (contains "rangekv" .Release.Name) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,51}$" $name) -}}
{{- fail (printf "the name %q must begin with a letter, and have at most 52 letters, digits and hyphens: choose another release name" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{/* A pod's DNS name is POD.DOMAIN. */}}
{{- define "rangekv.domain" -}}
{{ include "rangekv.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The gRPC addresses of all pods. */}}
{{- define "rangekv.addresses" -}}
{{- range $n := until (int .Values.replicas) -}}
{{ if $n }},{{ end }}{{ include "rangekv.name" $ }}-{{ $n }}.{{ include "rangekv.domain" $ }}:50051
{{- end -}}
{{- end }}

{{- define "rangekv.selector" -}}
app.kubernetes.io/name: rangekv
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "rangekv.labels" -}}
{{ include "rangekv.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- range $key, $value := .Values.commonLabels }}
{{ quote $key }}: {{ quote $value }}
{{- end }}
{{- end }}

{{/* The labels of pods that run `ctl`. The NetworkPolicy admits them, and no Service selects them. */}}
{{- define "rangekv.adminSelector" -}}
app.kubernetes.io/name: rangekv-ctl
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "rangekv.adminLabels" -}}
{{ merge (include "rangekv.adminSelector" . | fromYaml) .Values.podLabels (.Values.commonLabels | default dict) | toJson }}
{{- end }}

{{/* What a container needs to run `ctl`. */}}
{{- define "rangekv.adminContainer" -}}
{{ include "rangekv.container" . }}
resources:
  requests: {cpu: 10m, memory: 128Mi}
  limits: {memory: 128Mi}
env:
  - {name: RANGEKV_ENDPOINTS, value: {{ include "rangekv.addresses" . | quote }}}
{{- if .Values.tls.secret }}
  - {name: RANGEKV_SECURE, value: /etc/rangekv/certs}
volumeMounts:
  - {name: certs, mountPath: /etc/rangekv/certs, readOnly: true}
{{- end }}
{{- end }}

{{/* What the pods of the StatefulSet and of the Job have in common. */}}
{{- define "rangekv.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{- range $field, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- with .Values.serviceAccountName | default (and (.Values.serviceAccount).create (include "rangekv.name" .)) }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- end }}

{{- define "rangekv.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}

{{/*
The directory of --secure, with the backup's key. The pods share one template, so each gets the certificates of all. The Secrets of cert-manager are listed
16 at a time, and are optional, because a change of this list restarts all pods.
*/}}
{{- define "rangekv.certsVolume" -}}
- name: certs
  projected:
    defaultMode: 288 # 0440
    sources:
      {{- with .Values.tls.secret }}
      - secret: {name: {{ quote . }}}
      {{- end }}
      {{- with .Values.backup.keySecret }}
      - secret: {name: {{ quote . }}, items: [{key: key, path: backup.key}]}
      {{- end }}
      {{- if .Values.tls.certManager.issuerRef }}
      {{- range until (int (mul 16 (div (add .Values.replicas 15) 16))) }}
      {{- $pod := printf "%s-%d" (include "rangekv.name" $) . }}
      - secret:
          name: {{ $pod }}-tls
          optional: {{ ge . 3 }}
          items: [{key: tls.crt, path: node.{{ $pod }}.crt}, {key: tls.key, path: node.{{ $pod }}.key}]
      {{- end }}
      {{- end }}
{{- end }}

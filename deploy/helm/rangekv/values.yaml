# The guide is docs/guides/kubernetes.md.

# Pods, at least 3. Three or four survive the loss of one, and five or more the loss of two.
# Change this with `helm upgrade`, which drains the pods that leave. `kubectl scale` does not.
replicas: 3

image:
  repository: rangekv
  # Empty means the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Each pod's volume. Kubernetes allows no change of these after the installation.
storage:
  size: 20Gi
  # Empty means the default StorageClass.
  className: ""
  annotations: {}

# A node sizes its caches and buffers by the memory limit.
resources:
  requests: {cpu: "1", memory: 4Gi}
  limits: {memory: 4Gi}

tls:
  # Turns on TLS and passwords. This Secret has the files that `rangekv cert create-node --out` writes.
  secret: ""
  # With an issuer, such as {name: rangekv, kind: Issuer}, cert-manager makes and renews the pods' certificates.
  certManager:
    issuerRef: {}
    extraDnsNames: []

backup:
  # Turns on the continuous backup: s3://BUCKET/PREFIX, or a directory below /backups.
  to: ""
  keep: 7d
  # A Secret whose entry `key` encrypts the backup. Required with TLS.
  keySecret: ""
  # A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION.
  credentialsSecret: ""
  # A ReadWriteMany PersistentVolumeClaim, which all pods mount at /backups. The user 65532 must be able to write there.
  claim: ""

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 10s
  labels: {}
# The alerts of the manual. They need the ServiceMonitor.
prometheusRule:
  enabled: false
  labels: {}

# Admits only the cluster's own pods to port 50051. Each list has peers of a NetworkPolicy, and the defaults mean this namespace.
networkPolicy:
  enabled: false
  # For Redis, DynamoDB and keys over HTTP.
  clients: [{podSelector: {}}]
  # For the status page and the metrics.
  monitors: [{podSelector: {}}]

# Lets `kubectl drain` evict one pod at a time.
podDisruptionBudget:
  enabled: true

# A deleted pod keeps running until the others have a quorum without it, but no longer than this.
# It should be longer than it takes to copy one pod's data.
stopWaitSeconds: 3600

# Set this to false only for a trial on fewer machines than pods.
onePodPerMachine: true
# DoNotSchedule leaves a pod pending rather than fill the zones unevenly.
zoneSpread: ScheduleAnyway
nodeSelector: {}
nodeAffinity: {}
tolerations: []
priorityClassName: ""

# The Service for clients.
service:
  type: ClusterIP
  annotations: {}
  loadBalancerSourceRanges: []
clusterDomain: cluster.local

# An existing ServiceAccount. RangeKV does not call the Kubernetes API.
serviceAccountName: ""
# Makes that account, by default with the name of the StatefulSet. Its annotations can give backups a role in the cloud.
serviceAccount:
  create: false
  annotations: {}
# For all objects and pods.
commonLabels: {}
podAnnotations: {}
podLabels: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# Further flags of `rangekv start`, such as --cache=1GiB, and further entries of the container's `env`.
extraArgs: []
extraEnv: []
# Further entries of these lists of the pod and of its container, such as a volume for --dynamo-bucket.
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
extraContainers: []
initContainers: []

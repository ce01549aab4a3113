# Three stores with one volume each; see deploy/README.md. Stores reach each other by pod name in the headless
# service. It publishes pods before they are ready, because stores must find each other to become ready.
#
# All pods have one command line. The first pod of --join creates a cluster of one, but only when the other two have answered that
# they belong to none. So a pod that loses its volume never creates a second cluster. All other pods join. As soon as there are three
# stores, the placement driver gives each range three replicas.
#
# A pod is stopped when the others can do without it, or after two minutes: a pod that has just come back may have to
# catch up first.
apiVersion: v1
kind: Service
metadata:
  name: rangekv
  labels: {app: rangekv}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: rangekv}
  ports:
    - {name: grpc, port: 50051}
    - {name: redis, port: 6379}
    - {name: dynamo, port: 8000}
    - {name: http, port: 8080}
---
# For clients. Every store that is ready serves all keys.
apiVersion: v1
kind: Service
metadata:
  name: rangekv-client
spec:
  selector: {app: rangekv}
  ports:
    - {name: redis, port: 6379}
    - {name: dynamo, port: 8000}
---
# Voluntary disruptions take away one store at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: rangekv
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: rangekv}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: rangekv
spec:
  serviceName: rangekv
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: rangekv, set: rangekv}
  template:
    metadata:
      labels: {app: rangekv, set: rangekv}
    spec:
      terminationGracePeriodSeconds: 150
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - labelSelector: {matchLabels: {app: rangekv}}
              topologyKey: kubernetes.io/hostname
      topologySpreadConstraints:
        - labelSelector: {matchLabels: {app: rangekv}}
          topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
      containers:
        - name: rangekv
          image: rangekv
          command: ["/app", "start"]
          args:
            - --id=$(POD_NAME)
            - --address=0.0.0.0:50051
            - --advertise-address=$(POD_NAME).rangekv:50051
            - --data-dir=/data/rangekv
            - --log-format=json
            - --bootstrap
            - --join=rangekv-0.rangekv:50051,rangekv-1.rangekv:50051,rangekv-2.rangekv:50051
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # Kubernetes copies this label from the node to the pod, since 1.35. Without the label, the store has no zone.
            - name: RANGEKV_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: grpc, containerPort: 50051}
            - {name: redis, containerPort: 6379}
            - {name: dynamo, containerPort: 8000}
            - {name: http, containerPort: 8080}
          lifecycle:
            preStop: {exec: {command: [/app, ctl, store, can-stop, --wait=2m]}}
          livenessProbe:
            httpGet: {path: /health, port: http}
            initialDelaySeconds: 30
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 2
          resources:
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 4Gi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: run, mountPath: /run/rangekv}
      volumes:
        - {name: run, emptyDir: {medium: Memory}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}

apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
spec:
  replicas: 2
  minReadySeconds: 10
  # All new workers start first, so that new sagas have as many as before.
  strategy:
    rollingUpdate: {maxSurge: 100%, maxUnavailable: 0}
  selector:
    matchLabels: {app: worker}
  template:
    metadata:
      labels: {app: worker}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9464"}
    spec:
      automountServiceAccountToken: false
      # How long a replaced build may take to finish its sagas. Raise it if they wait for people longer than a day.
      # After SIGTERM, a worker also finishes its running calls, so keep this above twice your tools' longest timeout.
      terminationGracePeriodSeconds: 90000
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      # Two workers on one node would be lost together.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: worker}}
      containers:
        - name: worker
          image: countermand
          args: [worker, --metrics, "0.0.0.0:9464"]
          envFrom: [{configMapRef: {name: countermand}}, {secretRef: {name: application, optional: true}}]
          ports: [{name: metrics, containerPort: 9464}]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          lifecycle:
            # If this refuses the build, the pod never gets ready, and the old workers remain.
            postStart:
              exec: {command: [python, /opt/rollout.py, activate]}
            # A pod of the current build stops at once.
            preStop:
              exec: {command: [python, /opt/rollout.py, drain]}
          # Neither probe checks Temporal: to restart all workers would not help if Temporal is down.
          startupProbe:
            httpGet: {path: /metrics, port: metrics}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /metrics, port: metrics}
            periodSeconds: 30
            timeoutSeconds: 10
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: secrets, mountPath: /run/secrets/countermand, readOnly: true}
            - {name: state, mountPath: /var/lib/countermand}
            - {name: temporary, mountPath: /tmp}
      volumes:
        - name: secrets
          secret: {secretName: countermand, defaultMode: 0440}
        # The audit log and the checkpoints, which all workers must share, are in PostgreSQL.
        # The log's published heads are lost with the pod: set COUNTERMAND_AUDIT_WITNESS.
        - {name: state, emptyDir: {}}
        - {name: temporary, emptyDir: {}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: worker
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: worker}

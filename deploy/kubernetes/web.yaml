# The page, its API and callbacks, and AG-UI. Put an ingress with TLS in front of the service.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 2
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      automountServiceAccountToken: false
      # It runs your graph too, and finishes its running calls like a worker. An idle pod stops at once.
      terminationGracePeriodSeconds: 660
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      # Prepares Temporal's namespace, and gives the page the public half of the audit key.
      initContainers:
        - name: setup
          image: countermand
          args: [admin, setup]
          envFrom: [{configMapRef: {name: countermand}}]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: all-secrets, mountPath: /run/secrets/countermand, readOnly: true}
            - {name: state, mountPath: /var/lib/countermand}
      containers:
        - name: web
          image: countermand
          args: [web, --host, 0.0.0.0, --url, "$(WEB_URL)", --users, /run/secrets/countermand/users, --json]
          envFrom: [{configMapRef: {name: countermand}}, {secretRef: {name: application, optional: true}}]
          ports: [{name: web, containerPort: 8720}]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          startupProbe:
            tcpSocket: {port: web}
            periodSeconds: 2
            failureThreshold: 60
          readinessProbe:
            tcpSocket: {port: web}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: secrets, mountPath: /run/secrets/countermand, readOnly: true}
            # The page writes batches, and each write advances a watermark in this folder.
            - {name: state, mountPath: /var/lib/countermand}
            - {name: temporary, mountPath: /tmp}
      volumes:
        - name: secrets
          secret:
            secretName: countermand
            defaultMode: 0440
            items:
              - {key: COUNTERMAND_PAYLOAD_KEY, path: COUNTERMAND_PAYLOAD_KEY}
              - {key: COUNTERMAND_REDIS_URL, path: COUNTERMAND_REDIS_URL}
              - {key: COUNTERMAND_AUDIT_DATABASE, path: COUNTERMAND_AUDIT_DATABASE}
              - {key: COUNTERMAND_SESSION_KEY, path: COUNTERMAND_SESSION_KEY}
              - {key: users, path: users}
        - name: all-secrets
          secret: {secretName: countermand, defaultMode: 0440}
        - {name: state, emptyDir: {}}
        - {name: temporary, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  selector: {app: web}
  ports: [{port: 8720, targetPort: web}]

apiVersion: apps/v1
kind: Deployment
metadata:
  name: mcp
spec:
  replicas: 2
  selector:
    matchLabels: {app: mcp}
  template:
    metadata:
      labels: {app: mcp}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: mcp
          image: countermand
          args: [cache, serve, --transport, http, --host, 0.0.0.0, --port, "8710", --json]
          envFrom: [{configMapRef: {name: countermand}}]
          ports: [{name: mcp, containerPort: 8710}]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          startupProbe:
            tcpSocket: {port: mcp}
            periodSeconds: 2
            failureThreshold: 60
          readinessProbe:
            tcpSocket: {port: mcp}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 512Mi}
          volumeMounts:
            - {name: secrets, mountPath: /run/secrets/countermand, readOnly: true}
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
              - {key: COUNTERMAND_TOKEN, path: COUNTERMAND_TOKEN}
        - {name: temporary, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata:
  name: mcp
spec:
  selector: {app: mcp}
  ports: [{port: 8710, targetPort: mcp}]

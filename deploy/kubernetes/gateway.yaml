# Optional: add it to kustomization.yaml, with a ConfigMap "gateway" that has your gateway.yaml.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: gateway
spec:
  replicas: 1 # a client's session lives in one process
  strategy: {type: Recreate}
  selector:
    matchLabels: {app: gateway}
  template:
    metadata:
      labels: {app: gateway}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: gateway
          image: countermand
          args: [gateway, /etc/countermand/gateway.yaml, --transport, http, --host, 0.0.0.0, --users, /run/secrets/countermand/users, --json]
          # A folder of its own in the volume, which belongs to root.
          env: [{name: COUNTERMAND_STATE_FOLDER, value: /var/lib/countermand/gateway}]
          envFrom: [{configMapRef: {name: countermand}}]
          ports: [{name: gateway, containerPort: 8730}]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          startupProbe:
            tcpSocket: {port: gateway}
            periodSeconds: 2
            failureThreshold: 60
          readinessProbe:
            tcpSocket: {port: gateway}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: secrets, mountPath: /run/secrets/countermand, readOnly: true}
            - {name: config, mountPath: /etc/countermand, readOnly: true}
            - {name: state, mountPath: /var/lib/countermand}
            - {name: temporary, mountPath: /tmp}
      volumes:
        - name: secrets
          secret:
            secretName: countermand
            defaultMode: 0440
            items:
              - {key: COUNTERMAND_PAYLOAD_KEY, path: COUNTERMAND_PAYLOAD_KEY}
              - {key: COUNTERMAND_AUDIT_DATABASE, path: COUNTERMAND_AUDIT_DATABASE}
              - {key: COUNTERMAND_AUDIT_KEY, path: COUNTERMAND_AUDIT_KEY}
              - {key: COUNTERMAND_AUDIT_SALTS, path: COUNTERMAND_AUDIT_SALTS}
              - {key: users, path: users}
        - {name: config, configMap: {name: gateway}}
        - {name: state, emptyDir: {}}
        - {name: temporary, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata:
  name: gateway
spec:
  selector: {app: gateway}
  ports: [{port: 8730, targetPort: gateway}]

apiVersion: v1
kind: Namespace
metadata:
  name: countermand
  labels:
    pod-security.kubernetes.io/enforce: restricted
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: countermand
data:
  COUNTERMAND_APP: app:agent # or its name in langgraph.json
  COUNTERMAND_TEMPORAL_HOST: temporal-frontend.temporal:7233
  COUNTERMAND_NAMESPACE: production-transactions
  COUNTERMAND_SECRETS_FOLDER: /run/secrets/countermand
  WEB_URL: https://orders.example.com # where browsers reach the page

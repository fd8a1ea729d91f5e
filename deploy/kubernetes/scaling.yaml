# Starts workers when tasks wait. Requires KEDA 2.21: kubectl apply -n countermand -f deploy/kubernetes/scaling.yaml
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: worker
spec:
  scaleTargetRef: {name: worker}
  # Never none: the janitor runs in a worker.
  minReplicaCount: 2
  maxReplicaCount: 10
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # A short pause between two orders should not stop workers.
        scaleDown: {stabilizationWindowSeconds: 600}
  triggers:
    - type: temporal
      metadata: &queue
        endpoint: temporal-frontend.temporal:7233
        namespace: production-transactions
        # For Countermand(name="shop"). The demo uses agent-saga-queue and agent-saga-queue-batch.
        taskQueue: agent-saga-queue-app-shop
        # The first queue's name, with dashes for dots, and the build id of your image: update it with each release.
        workerDeploymentName: agent-saga-queue-app-shop
        workerDeploymentBuildId: 0123456789ab
        queueTypes: workflow,activity
        targetQueueSize: "5"
    - type: temporal
      metadata: {<<: *queue, taskQueue: agent-saga-queue-app-shop-batch}
    - type: temporal
      metadata: {<<: *queue, taskQueue: agent-saga-queue-app-shop-graph-app.agent}

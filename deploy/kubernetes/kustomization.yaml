# kubectl apply -k deploy/kubernetes
namespace: countermand
resources: [settings.yaml, setup.yaml, worker.yaml, web.yaml, mcp.yaml]
images:
  - {name: countermand, newName: registry.example/countermand, newTag: "0.2.0"} # your image

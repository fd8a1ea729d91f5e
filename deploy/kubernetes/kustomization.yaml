# kubectl apply -k deploy/kubernetes
namespace: countermand
resources: [settings.yaml, worker.yaml, web.yaml] # optional: mcp.yaml
images:
  - {name: countermand, newName: registry.example/shop, newTag: "1"} # the image with your application

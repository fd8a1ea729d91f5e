# The demo's addition to Countermand's compose.yaml: its simulated providers. They have no published port.
x-client: &client
  environment: {COUNTERMAND_WORLD_URL: "http://:simulated@world:8700"}
  depends_on:
    world: {condition: service_healthy}

services:
  worker: *client
  web: *client
  world:
    image: ${COMPOSE_PROJECT_NAME}:latest
    pull_policy: never
    command: [world, serve, --host, 0.0.0.0, --port, "8700", --db, /var/lib/countermand/world.db]
    environment: {COUNTERMAND_WORLD_TOKEN: simulated}
    volumes: ["world:/var/lib/countermand"]
    restart: unless-stopped
    logging: {driver: local}
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:8700/healthz', timeout=5)"]
      start_period: 60s
      start_interval: 2s

volumes:
  world:

# The far side. It keeps its bookings in memory, so it must outlive new images and restores.
services:
  provider:
    image: python:3.14-slim
    command: [python, /provider.py]
    volumes: ["${APPLICATION}/provider.py:/provider.py:ro"]
    ports: ["127.0.0.1:${PROVIDER_PORT}:8000"]
    stop_signal: SIGKILL

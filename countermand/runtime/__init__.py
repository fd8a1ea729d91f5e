"""What runs sagas: clients, workers, the plugin and the embedded servers.

May import ``payloads``, ``telemetry`` and the layers below them.
"""

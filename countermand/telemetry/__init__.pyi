from countermand.telemetry.tracing import TracingPlugin as TracingPlugin

"""The real interfaces of real providers, simulated: their own SDKs are the clients."""

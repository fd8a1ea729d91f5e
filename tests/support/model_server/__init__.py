"""A local server with the APIs of model providers, for tests with their real clients."""

from countermand.testing.providers.server import Provider, serve_provider

__all__ = ["Provider", "serve_provider"]

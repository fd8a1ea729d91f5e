"""A local server with the APIs of model providers, for tests with their real clients."""

from tests.support.model_server.server import Provider, serve_provider

__all__ = ["Provider", "serve_provider"]

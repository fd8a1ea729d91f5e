"""Embedded servers for development: Temporal, Valkey and workers, each a separate process.

May import what ``countermand/runtime`` may, and its siblings without a cycle.
"""

from countermand.runtime.embedded.connect import use_servers
from countermand.runtime.embedded.endpoints import EmbeddedServerError, ServerEndpoints

__all__ = ["EmbeddedServerError", "ServerEndpoints", "use_servers"]

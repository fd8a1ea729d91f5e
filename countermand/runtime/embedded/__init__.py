"""Embedded servers for development: Temporal, Valkey and workers, each a separate process."""

from countermand.runtime.embedded.connect import use_servers
from countermand.runtime.embedded.endpoints import EmbeddedError, Endpoints

__all__ = ["EmbeddedError", "Endpoints", "use_servers"]

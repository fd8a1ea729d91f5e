"""The simulator, as in the integration tests."""

from tests.integration.demo.world.conftest import served, world

__all__ = ["served", "world"]

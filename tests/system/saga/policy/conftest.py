"""The bank of the integration tier."""

from tests.integration.saga.policy.conftest import account, bank_gateway, bank_worker, entry_points

__all__ = ["account", "bank_gateway", "bank_worker", "entry_points"]

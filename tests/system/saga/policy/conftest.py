"""The bank of the integration tier."""

from tests.integration.saga.policy.conftest import account, bank_settings, bank_worker, entry_points

__all__ = ["account", "bank_settings", "bank_worker", "entry_points"]

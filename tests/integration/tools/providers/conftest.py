"""The packs of real providers, connected to the simulated ones.

Both for the whole process: reconcile, in other tests, lists the effects of all declared tools, and a worker runs them.
"""

from dataclasses import replace
from datetime import timedelta

import pytest

from countermand.demo import order_real, simulated_accounts
from countermand.saga.model import tool as registry

PACKS = (order_real, simulated_accounts)
"""Importing these is enough."""

SHORT = timedelta(seconds=4)
"""Start-to-close in these tests. For a call of unknown outcome, an undo waits until this time is over."""

for _name, _tool in registry.declared().items():
    if (
        _tool.forward.__module__.startswith("countermand.tools.providers.")
        or _tool.forward.__module__ == order_real.__name__
    ):
        short = _tool.policy.model_copy(update={"start_to_close": SHORT})
        registry._declared[_name] = replace(_tool, policy=short)  # pyright: ignore[reportPrivateUsage]


@pytest.fixture(autouse=True)
def _connected(providers: None) -> None:
    """Connect tools that a test calls directly."""

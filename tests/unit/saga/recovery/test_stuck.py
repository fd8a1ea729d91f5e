"""``doctor`` can find any of Countermand's workflows that is stuck."""

from typing import cast

from countermand import Toolset
from countermand.runtime.plugin import CountermandPlugin
from countermand.saga.recovery.stuck import WORKFLOW_TYPES


def test_a_full_check_examines_every_workflow_that_a_worker_serves() -> None:
    served = cast("list[type]", CountermandPlugin(Toolset()).workflows)

    assert sorted(WORKFLOW_TYPES) == sorted(workflow.__name__ for workflow in served)

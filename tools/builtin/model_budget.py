"""The request to a person to allow more model calls than a budget does, and the count of a tenant's day.

No agent has this tool; a saga runs it when a budget is used up (``saga/policy/budget_keeper.py``).
"""

from temporalio import activity

from countermand.saga.model.types import Frozen, StepContext
from countermand.saga.policy.daily_limits import LimitsInput, ModelUse, count_model_use, restart_model_use
from countermand.saga.policy.model_budgets import ExtendModelBudget, Used
from countermand.tools.decorator import read_only


class BudgetExtended(Frozen):
    """The budget is available once more."""


@read_only(approval="always").define
async def extend_model_budget(_call: StepContext, args: ExtendModelBudget) -> BudgetExtended:
    """Make a used-up budget for model calls available once more."""
    # It only reads as far as a saga is concerned: what model calls used stays used, also if the saga is undone.
    if args.day is not None:
        day = LimitsInput(tenant=args.tenant, day=args.day)
        await restart_model_use(activity.client(), day, task_queue=activity.info().task_queue)
    return BudgetExtended()


@activity.defn(name="count_model_use")
async def count_in_day(day: LimitsInput, used: Used) -> Used:
    """Count a model call in a tenant's day, and return what all have used."""
    info = activity.info()
    call = ModelUse(key=f"{info.workflow_run_id}:{info.activity_id}", used=used)
    return await count_model_use(activity.client(), day, call, task_queue=info.task_queue)

"""Changes of workflow code that would break running sagas."""

from pydantic import BaseModel, ConfigDict

from tests.support import mutants
from tests.support.changed_tree import Change


class Break(BaseModel):
    """A change of workflow code, and the difference that ``find_divergences`` must report for a history."""

    model_config = ConfigDict(frozen=True)

    history: str
    change: Change
    command: str
    field: str | None = None
    message: str


BREAKS = {
    "a refund of another amount": Break(
        history="revoked",
        change=Change("saga/execution/activity_scheduling.py", "_undo_input", mutants.refund_one_cent),
        command="activity step:4:undo (capture_payment.undo)",
        field="result.total",
        message="result.total is 67.00 USD in the history, 0.01 USD in the code",
    ),
    "swapped compensations": Break(
        history="cancelled",
        change=Change("saga/execution/rollback.py", "undo_in_reverse", mutants.undo_in_forward_order),
        command="activity step:3:undo (authorize_payment.undo)",
        message="issues activity step:2:undo (reserve_stock.undo) instead, which the history has at event",
    ),
    "a removed activity": Break(
        history="committed",
        change=Change("saga/execution/step_runner.py", "StepRunner._call_forward", mutants.skip_the_confirmation),
        command="(send_confirmation)",
        message="the code no longer issues it",
    ),
}

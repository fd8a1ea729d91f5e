"""Tools with arguments, results and errors of any size, and a workflow that calls them."""

import asyncio
from collections import Counter

from pydantic import Field
from temporalio import workflow

from countermand import (
    Call,
    ProbeResult,
    SagaReport,
    SagaRolledBack,
    StepContext,
    ToolRefused,
    ToolUnavailable,
    UndoResult,
)
from countermand.saga import workflow_saga
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel, JsonObject, SagaOptions
from countermand.tools import ProbeAnswer
from countermand.tools.decorators import compensable
from tests.support.keys import is_of_saga


class Bulk(FrozenModel):
    """The size of each part of a call in bytes, and how the call fails."""

    args: int = 0
    result: int = 0
    detail: int = 0
    error: int = Field(default=0, description="Size of the forward call's error, if it fails.")
    undo_error: int = Field(default=0, description="Size of the undo's error, while it fails.")
    stuck: bool = Field(default=False, description="Whether the undo fails until the saga is in ``STORE.back``.")
    trouble: str = Field(default="", description="refused, unavailable, crash, or lost (done, but without a response).")


class Stored(FrozenModel):
    """What was stored."""

    body: str


class Store:
    """The downstream: what is stored, by key, and how often each key took effect."""

    def __init__(self) -> None:
        self.standing: dict[str, int] = {}
        self.effects: Counter[str] = Counter()
        self.tombstones: set[str] = set()
        self.back: set[str] = set()
        self.undo_order: list[str] = []
        self.undone_with: dict[str, tuple[int, int | None]] = {}

    def of(self, saga_id: str) -> list[str]:
        """The stored keys of a saga."""
        return [key for key in self.standing if is_of_saga(key, saga_id)]


STORE = Store()


async def drop_bulk(call: Call[Stored]) -> UndoResult:
    """Delete what was stored."""
    bulk = call.args["bulk"]
    result = call.result_or_none
    if bulk.stuck and call.step.saga_id not in STORE.back:
        raise ToolUnavailable("e" * bulk.undo_error)
    STORE.tombstones.add(call.key)
    had = STORE.standing.pop(call.key, None)
    if had is not None:
        STORE.undo_order.append(call.key)
        STORE.undone_with[call.key] = (len(call.args["body"]), None if result is None else len(result.body))
    return UndoResult(effective=had is not None, detail="d" * bulk.detail)


async def find_bulk(call: Call) -> ProbeResult[Stored]:
    """Find out whether the object is stored."""
    if call.key in STORE.standing:
        return ProbeResult(ProbeAnswer.LANDED, Stored(body="r" * call.args["bulk"].result))
    return ProbeResult(ProbeAnswer.NOT_LANDED)


@compensable(
    undo=drop_bulk,
    undo_by="fenced_key",
    probe=find_bulk,
    probe_by="key",
    idempotent=True,
    price="free",
    max_attempts=1,
)
async def store_bulk(call: StepContext, bulk: Bulk, body: str) -> Stored:
    """Store a large object."""
    if bulk.trouble == "refused" or call.key in STORE.tombstones:
        raise ToolRefused("e" * bulk.error)
    if bulk.trouble == "unavailable":
        raise ToolUnavailable("e" * bulk.error)
    if bulk.trouble == "crash":
        raise RuntimeError("e" * bulk.error)
    if call.key not in STORE.standing:
        STORE.standing[call.key] = len(body)
        STORE.effects[call.key] += 1
    if bulk.trouble == "lost":
        raise ToolUnavailable("e" * bulk.error)
    return Stored(body="r" * bulk.result)


TOOLS = Toolset(store_bulk)


class BulkPlan(FrozenModel):
    """Groups of concurrent calls, and how the saga ends: commit, fail, or wait until it is terminated."""

    groups: tuple[tuple[tuple[str, Bulk], ...], ...]
    end: str
    options: SagaOptions = SagaOptions()


@workflow.defn
class BulkSaga:
    """Generates the arguments itself, since the start input also has a size limit."""

    @workflow.run
    async def run(self, plan: BulkPlan) -> SagaReport:
        """Run the groups, then end as planned."""
        try:
            async with workflow_saga(plan.options) as saga:
                for group in plan.groups:
                    await asyncio.gather(*(saga.run(TOOLS[name], _args(bulk)) for name, bulk in group))
                if plan.end == "wait":
                    await workflow.wait_condition(lambda: False)
                if plan.end == "fail":
                    raise ToolRefused("m" * 3_000_000)
        except SagaRolledBack as error:
            return error.report
        return saga.report()


def _args(bulk: Bulk) -> JsonObject:
    return {"bulk": bulk.model_dump(), "body": "a" * bulk.args}

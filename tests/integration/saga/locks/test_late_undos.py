"""An undo's request that got no response may arrive after its retry, and must then hit no later effect."""

import asyncio
import math
import threading
import time
import uuid
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import pytest
from temporalio.client import Client, WorkflowHandle

from countermand import (
    Call,
    Countermand,
    CountermandError,
    SagaReport,
    SagaRolledBack,
    SagaState,
    ToolRefused,
    compensable,
    restorable,
)
from countermand.operations import ResidualAction, ResidualDecision, decide, settled
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing import until
from tests.support.declarations import RAISES
from tests.support.sagas.resetting import reset
from tests.support.sagas.segments import newest_segment

HOUR = timedelta(hours=1)
PROMPT = timedelta(milliseconds=100)


@dataclass
class Cart:
    """A provider without keys. Its first undo fails with ``fault``.

    After a timeout, that request is under way. It lands at ``drain``, or before any write that is ``delay`` later.
    """

    fault: Exception = field(default_factory=TimeoutError)
    delay: timedelta = HOUR
    lands_at: float = math.inf
    fields: dict[str, str] = field(default_factory=lambda: {"item": "nothing"})
    undos: int = 0
    lock: str = field(default_factory=lambda: uuid.uuid4().hex)
    in_transit: list[dict[str, str]] = field(default_factory=list[dict[str, str]])

    def put(self, item: str) -> str:
        self.fields["item"] = item
        return item

    def write(self, fields: dict[str, str]) -> None:
        self.undos += 1
        if time.monotonic() >= self.lands_at:
            self.drain()
        if self.undos > 1:
            self.fields.update(fields)
            return
        if isinstance(self.fault, TimeoutError):
            self.in_transit.append(fields)
            self.lands_at = time.monotonic() + self.delay.total_seconds()
        raise self.fault

    def drain(self) -> None:
        while self.in_transit:
            self.fields.update(self.in_transit.pop())

    def compensable(self, **options: Any) -> Any:
        return compensable(undo=lambda _: self.write({"item": "nothing"}), locks=self.lock, **RAISES | options)(
            self.put
        )

    def restorable(self, **options: Any) -> Any:
        def write(call: Call) -> None:
            self.write(call.value)

        return restorable(
            read=lambda _: dict(self.fields),
            write=write,
            sets=lambda call: call.args,
            locks=self.lock,
            **RAISES | options,
        )(self.put)


KINDS = pytest.mark.parametrize("declare", [Cart.compensable, Cart.restorable])


@pytest.fixture
async def on_loopback(sagas: Countermand) -> AsyncGenerator[Countermand]:
    """An application whose network retransmits nothing, so that only a tool's own delays count."""
    settings = sagas.settings.model_copy(update={"retransmission_seconds": 0})
    async with Countermand(name=uuid.uuid4().hex, settings=settings) as started:
        yield started


def roll_back(sagas: Countermand, put: Any, *items: str) -> SagaReport:
    def run() -> None:
        with sagas.transaction():
            for item in items:
                put(item)
            raise LookupError

    with pytest.raises(SagaRolledBack) as raised:
        run()
    return raised.value.report


@KINDS
async def test_the_next_order_is_refused_while_the_request_may_land(
    on_loopback: Countermand, declare: Callable[..., Any]
) -> None:
    cart = Cart()
    put = declare(cart, lands_within=HOUR)
    report = roll_back(on_loopback, put, "lamp")

    with on_loopback.transaction(rollback="on_error"), pytest.raises(ToolRefused, match=r"try again in 3\d{3} s"):
        put("desk")
    cart.drain()

    assert (report.state, cart.fields) == (SagaState.COMPENSATED, {"item": "nothing"})


@pytest.mark.real_temporal
@pytest.mark.parametrize(("stop", "at_attempt"), [("terminate", 1), ("terminate", 2), ("reset", 2)])
async def test_so_it_is_after_the_saga_was_stopped(on_loopback: Countermand, stop: str, at_attempt: int) -> None:
    cart = Cart()
    client = await on_loopback.client()
    rollbacks: list[WorkflowHandle[Any, Any]] = []

    async def stop_saga(saga_id: str) -> None:
        rollbacks.append(await (terminate if stop == "terminate" else reset_to_undo)(client, saga_id))

    async def empty(call: Call) -> None:
        try:
            cart.write({"item": "nothing"})
        finally:
            if cart.undos == at_attempt:
                # Stopping the saga cancels this very undo.
                await asyncio.shield(stop_saga(call.step.saga_id))

    async def is_stopped() -> bool:
        return bool(rollbacks)

    put = compensable(undo=empty, locks=cart.lock, lands_within=HOUR, refusals=())(cart.put)
    on_loopback.add(put)
    with suppress(CountermandError):
        await asyncio.to_thread(roll_back, on_loopback, put, "lamp")
    await until(is_stopped)
    await rollbacks[0].result()

    with on_loopback.transaction(rollback="on_error"), suppress(ToolRefused):
        put("desk")

    assert (cart.fields, len(cart.in_transit)) == ({"item": "nothing"}, 1)


async def terminate(client: Client, saga_id: str) -> WorkflowHandle[Any, Any]:
    await client.get_workflow_handle(saga_id).terminate()
    await recover(client, saga_id)
    return await newest_segment(client, saga_id)


async def reset_to_undo(client: Client, saga_id: str) -> WorkflowHandle[Any, Any]:
    """Reset a saga to the workflow task that has scheduled its first undo."""
    history = await client.get_workflow_handle(saga_id).fetch_history()
    tasks = [event.activity_task_scheduled_event_attributes for event in history.events]
    undo = next(task for task in tasks if task.activity_id.endswith(":undo"))
    await reset(client, saga_id, history.run_id, undo.workflow_task_completed_event_id)
    return client.get_workflow_handle(saga_id)


@KINDS
async def test_the_next_order_waits_for_a_short_delay(on_loopback: Countermand, declare: Callable[..., Any]) -> None:
    cart = Cart()
    put = declare(cart, lands_within=timedelta(seconds=1), visible_within=PROMPT)
    roll_back(on_loopback, put, "lamp")

    with on_loopback.transaction():
        put("desk")

    assert cart.fields == {"item": "desk"}


async def test_an_earlier_undo_of_the_same_object_waits_too(on_loopback: Countermand) -> None:
    cart = Cart(delay=timedelta(seconds=3))
    put = cart.restorable(lands_within=cart.delay, visible_within=PROMPT)
    rolled_back = roll_back(on_loopback, put, "lamp", "desk")

    cart.drain()
    report = await settled(await on_loopback.client(), rolled_back)

    assert (report.state, cart.fields) == (SagaState.COMPENSATED, {"item": "nothing"})


@pytest.mark.parametrize(
    ("fault", "options"),
    [
        pytest.param(ConnectionRefusedError(), {}, id="it was never sent"),
        pytest.param(TimeoutError(), {"undo_by": "id"}, id="it names its effect"),
    ],
)
async def test_a_request_that_can_do_no_harm_holds_nothing_up(
    on_loopback: Countermand, fault: Exception, options: dict[str, Any]
) -> None:
    cart = Cart(fault)
    put = cart.compensable(lands_within=HOUR, **options)
    roll_back(on_loopback, put, "lamp")

    with on_loopback.transaction():
        put("desk")

    assert (cart.undos, cart.fields) == (2, {"item": "desk"})


async def test_an_attempt_that_an_operator_has_cut_off_may_land_too(on_loopback: Countermand) -> None:
    cart = Cart()
    is_reachable = threading.Event()
    is_sent = threading.Event()

    async def empty(_call: Call) -> None:
        if not is_reachable.is_set():
            raise ConnectionRefusedError
        if not is_sent.is_set():
            is_sent.set()
            await asyncio.Future[None]()
        cart.put("nothing")

    put = compensable(undo=empty, locks=cart.lock, lands_within=HOUR, refusals=())(cart.put)
    rolled_back = roll_back(on_loopback, put, "lamp")
    is_reachable.set()
    await asyncio.to_thread(is_sent.wait)

    retry = ResidualDecision(step_no=1, choice=ResidualAction.RETRY, by="grace")
    await decide(await on_loopback.client(), rolled_back.id, retry)

    with on_loopback.transaction(rollback="on_error"), pytest.raises(ToolRefused, match="may still arrive"):
        put("desk")
    assert cart.fields == {"item": "nothing"}

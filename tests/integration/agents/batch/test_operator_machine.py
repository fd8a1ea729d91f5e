"""An operator runs, interrupts, edits, pauses, cancels, resumes, approves and revokes a batch, in any order.

After each action, a reference model says which lines have begun, what the shop has, and what the status is.
"""

import asyncio
import uuid
from collections import Counter
from collections.abc import Collection, Coroutine
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, note, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from countermand.agents.batch import client as batches
from countermand.agents.batch.amendments import BatchConflict
from countermand.agents.batch.state import outcomes_to_retry
from countermand.agents.batch.store import ROWS_AT_ONCE
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.history.temporal_queries import if_found
from countermand.testing.servers import until
from tests.integration.agents.batch.shop import Shop, open_shop
from tests.support.own_graphs import simulated_settings

_CONCURRENCY = 2
_STATE_AFTER_START = {"ok": TurnOutcome.COMMITTED, "fail": TurnOutcome.COMPENSATED, "hold": "held", "ask": "waiting"}
_WITHOUT_EFFECT = {"new", TurnOutcome.COMPENSATED, TurnOutcome.REVOKED}

_KINDS = st.sampled_from([*_STATE_AFTER_START])
_NAMES = st.sampled_from("abcde")
_LIMITS = st.sampled_from([None, None, 1, 2])
_RETRIES = st.builds(outcomes_to_retry, failed=st.booleans(), revoked=st.booleans())


@dataclass
class ExpectedLine:
    text: str
    state: str = "new"
    is_queued: bool = True
    is_omitted: bool = False

    @property
    def is_running(self) -> bool:
        return self.state in {"held", "waiting"}


@dataclass
class ExpectedBatch:
    """What a batch should do, without any concurrency."""

    lines: dict[str, ExpectedLine] = field(default_factory=dict[str, ExpectedLine])
    begun: Counter[str] = field(default_factory=Counter[str])
    is_paused: bool = True
    limit: int | None = None

    def refuses(self, file: dict[str, str]) -> bool:
        running_file = {name: line.text for name, line in self.lines.items() if not line.is_omitted}
        is_unfinished = any(line.is_queued or line.is_running for line in self.lines.values())
        if not self.is_paused and is_unfinished and file != running_file:
            return True
        changed = [line for name, line in self.lines.items() if file.get(name, line.text) != line.text]
        return any(line.state not in _WITHOUT_EFFECT for line in changed)

    def accept(self, file: dict[str, str]) -> None:
        for name, text in file.items():
            line = self.lines.setdefault(name, ExpectedLine(text))
            line.is_queued = line.is_queued or line.state == "new" or line.text != text
            line.text = text
        for name, line in self.lines.items():
            line.is_omitted = name not in file
            if line.is_omitted:
                line.is_queued = False
                self.roll_back(line)

    def resume(self, retry: Collection[TurnOutcome], limit: int | None) -> None:
        self.is_paused = False
        self.limit = limit
        for line in self.lines.values():
            if line.state in retry and not line.is_omitted:
                line.is_queued = True

    def roll_back(self, line: ExpectedLine) -> None:
        if line.is_running:
            line.state = TurnOutcome.COMPENSATED

    def start_lines(self) -> None:
        # Every file is sorted by its ids.
        for _, line in sorted(self.lines.items()):
            if self.is_paused or len(self.texts_in("held")) >= _CONCURRENCY:
                return
            if line.is_queued:
                line.is_queued = False
                line.state = _STATE_AFTER_START[line.text.split()[0]]
                self.begun[line.text] += 1
                if self.limit is not None:
                    self.limit -= 1
                    self.is_paused = not self.limit and any(other.is_queued for other in self.lines.values())

    def change(self, old: str, new: str) -> None:
        for line in self.lines.values():
            if line.state == old:
                line.state = new

    def texts_in(self, *states: str) -> list[str]:
        return sorted(line.text for line in self.lines.values() if line.state in states)

    def facts(self) -> dict[str, object]:
        counted = [line for line in self.lines.values() if not (line.is_omitted and line.state in _WITHOUT_EFFECT)]
        return {
            "begun": self.begun,
            "ordered": self.texts_in(TurnOutcome.COMMITTED, "held"),
            "lines": len(counted),
            "running": len(self.texts_in("held", "waiting")),
            "waiting": len(self.texts_in("waiting")),
            "states": Counter(line.state for line in counted if not line.is_queued and not line.is_running),
        }


class OperatorMachine(RuleBasedStateMachine):
    def __init__(self, runner: asyncio.Runner, shop: Shop) -> None:
        super().__init__()
        self._runner = runner
        self._shop = shop
        self._client = runner.run(shop.client())
        self._expected = ExpectedBatch()
        self._file: dict[str, str] = {}
        self._edits = 0
        shop.batch = uuid.uuid4().hex
        shop.orders.clear()
        shop.begun.clear()

    def _do[T](self, work: Coroutine[object, object, T]) -> T:
        return self._runner.run(work)

    @initialize(kinds=st.dictionaries(_NAMES, _KINDS, min_size=3), limit=_LIMITS)
    def begin(self, kinds: dict[str, str], limit: int | None) -> None:
        self.edit_and_run({**kinds}, set(), limit)

    @rule(edits=st.dictionaries(_NAMES, st.none() | _KINDS, max_size=2), retry=_RETRIES, limit=_LIMITS)
    def edit_and_run(self, edits: dict[str, str | None], retry: set[TurnOutcome], limit: int | None) -> None:
        """Insert, rewrite or delete lines, and run the file. After a refusal, the operator takes the edits back."""
        self._edits += 1
        edited = self._file | {name: kind and f"{kind} {name} {self._edits}" for name, kind in edits.items()}
        file = {name: text for name, text in sorted(edited.items()) if text}
        if not file:
            return
        if self._expected.refuses(file):
            note("refused")
            with pytest.raises(BatchConflict):
                self._do(self._shop.start(file, retry=retry, limit=limit))
            return
        self._do(self._shop.start(file, retry=retry, limit=limit))
        self._file = file
        self._expected.accept(file)
        self._expected.resume(retry, limit)

    @rule(retry=_RETRIES, limit=_LIMITS)
    def resume(self, retry: set[TurnOutcome], limit: int | None) -> None:
        self._do(batches.resume(self._client, self._shop.batch, retry=retry, changes={"limit": limit}))
        self._do(self._shop.start_worker())
        self._expected.resume(retry, limit)

    @rule(pauses=st.booleans(), exits=st.booleans())
    def interrupt(self, pauses: bool, exits: bool) -> None:
        """Ctrl-C does both. ``batch pause`` only pauses, and a command that is killed only exits."""
        if pauses:
            self._do(batches.pause(self._client, self._shop.batch))
            self._expected.is_paused = True
        if exits:
            self._do(self._shop.stop_worker())

    @rule()
    def terminate_workflow(self) -> None:
        self._do(if_found(batches.handle_of(self._client, self._shop.batch).terminate()))
        self._expected.is_paused = True

    @rule()
    def cancel(self) -> None:
        self._do(batches.cancel(self._client, self._shop.batch, "wrong prices"))
        self._expected.is_paused = True
        for line in self._expected.lines.values():
            self._expected.roll_back(line)

    @rule()
    def let_a_line_end(self) -> None:
        for line in self._expected.lines.values():
            if line.state == "held":
                self._shop.release(line.text)
                line.state = TurnOutcome.COMMITTED
                return

    @rule()
    def approve(self) -> None:
        self._do(self._shop.approve_all())
        self._expected.change("waiting", TurnOutcome.COMMITTED)

    @rule()
    def revoke(self) -> None:
        self._do(self._shop.revoke_all())
        self._expected.change(TurnOutcome.COMMITTED, TurnOutcome.REVOKED)

    @invariant()
    def agrees_with_the_model(self) -> None:
        if not self._expected.lines:
            return
        if self._shop.has_worker:
            self._expected.start_lines()

        async def agrees() -> bool:
            return await self._facts() == self._expected.facts()

        with suppress(TimeoutError, AssertionError):
            self._do(until(agrees, within=timedelta(seconds=20)))
        assert self._do(self._facts()) == self._expected.facts()

    async def _facts(self) -> dict[str, object]:
        status = await self._shop.status()
        return {
            "begun": self._shop.begun,
            "ordered": self._shop.ordered,
            "lines": status.lines,
            "running": status.running,
            "waiting": len(status.waits),
            "states": status.states,
        }

    def teardown(self) -> None:
        """End the lines, so that the next history has the shop to itself. A line that was started unasked shows now."""
        if self._expected.lines:
            self.cancel()
            self.agrees_with_the_model()


@pytest.mark.parametrize("rows_at_once", [ROWS_AT_ONCE, 1], ids=["changes in place", "changes in copies"])
def test_no_line_runs_twice_or_unasked_and_the_status_is_true(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rows_at_once: int, *, full: bool
) -> None:
    monkeypatch.setattr("countermand.agents.batch.store.ROWS_AT_ONCE", rows_at_once)
    limits = settings(
        max_examples=100 if full else 4,
        stateful_step_count=12,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=[HealthCheck.too_slow],
    )
    stack = AsyncExitStack()
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        shop = runner.run(stack.enter_async_context(open_shop(simulated_settings(tmp_path))))

        class BoundMachine(OperatorMachine):
            def __init__(self) -> None:
                super().__init__(runner, shop)

        try:
            run_state_machine_as_test(BoundMachine, settings=limits)
        finally:
            runner.run(stack.aclose())

"""Run scripted sagas on a Temporal server and the world, and check their invariants."""

import asyncio
import uuid
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial

from temporalio.client import Client, WorkflowHandle
from temporalio.worker import Worker

from countermand import SagaReport
from countermand.operations import settled
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import FrozenModel
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.providers.faulty_tools import CallFault, CallFaults
from tests.support.sagas import hand_written
from tests.support.sagas.histories import check_workflows
from tests.support.sagas.invariants import ENDS_WITHIN, Judge
from tests.support.sagas.moments import Act, recorded_moments
from tests.support.sagas.scripted_saga import Do, Script, ScriptedSaga

WORKFLOWS = [ScriptedSaga, *hand_written.WORKFLOWS]

_HEARTBEATS = timedelta(seconds=0.2)


class Call(FrozenModel):
    """A step of a script, and the fault that it meets."""

    tool: str
    faults: CallFaults


Action = Call | tuple[Call, ...]


def call(
    tool: str,
    *forward: CallFault,
    undo: tuple[CallFault, ...] = (),
    probe: tuple[CallFault, ...] = (),
) -> Call:
    """A step of a script, and the faults of its calls, one per attempt."""
    return Call(tool=tool, faults=CallFaults(forward=forward, undo=undo, probe=probe))


@dataclass(frozen=True)
class FinishedSaga(Judge):
    """A finished saga; ``reached`` are its moments."""

    reached: list[str]

    @property
    def undone(self) -> list[int]:
        """The steps whose undo took effect, in the order of the providers' ledger."""
        return sorted(self.rows("undo"), key=lambda no: self.rows("undo")[no].seq)


@dataclass(frozen=True)
class SagaRunner:
    """Runs scripted sagas, checks each against the invariants, and replays its history without the cache."""

    client: Client
    task_queue: str
    world: WorldUnderTest
    started: list[str] = field(default_factory=list)

    def script(self, *actions: Action, careless: bool = False) -> Script:
        """A script of these actions; calls in one tuple run concurrently."""
        return Script(actions=tuple(map(_action, actions)), careless=careless)

    async def run(
        self,
        *actions: Action,
        careless: bool = False,
        cancel_at: tuple[str | int, ...] = (),
        acts: dict[str, Act] | None = None,
    ) -> FinishedSaga:
        """Run a script to completion, and cancel its workflow at the given moments."""
        return await self.run_script(self.script(*actions, careless=careless), cancel_at=cancel_at, acts=acts)

    async def run_script(
        self, script: Script, *, cancel_at: tuple[str | int, ...] = (), acts: dict[str, Act] | None = None
    ) -> FinishedSaga:
        """Like ``run``."""
        return await self._run(ScriptedSaga, script, judged_as=script, cancel_at=cancel_at, acts=acts)

    async def run_workflow(
        self, hand_written: type, *args: object, cancel_at: tuple[str, ...] = (), acts: dict[str, Act] | None = None
    ) -> FinishedSaga:
        """Run a hand-written workflow that returns its saga's report."""
        judged_as = Script(actions=(), careless=True)
        return await self._run(hand_written, *args, judged_as=judged_as, cancel_at=cancel_at, acts=acts)

    async def start(self, hand_written: type) -> WorkflowHandle[object, object]:
        """Start a hand-written workflow that returns something else."""
        saga_id = self.new_id()
        return await self.client.start_workflow(hand_written.__name__, id=saga_id, task_queue=self.task_queue)

    async def _run(
        self,
        workflow: type,
        *args: object,
        judged_as: Script,
        cancel_at: tuple[str | int, ...] = (),
        acts: dict[str, Act] | None = None,
    ) -> FinishedSaga:
        saga_id = self.new_id()
        handle = self.client.get_workflow_handle(saga_id, result_type=SagaReport)
        planned: dict[str | int, Act] = dict.fromkeys(cancel_at, partial(handle.cancel, reason="changed my mind"))
        planned.update(acts or {})
        with recorded_moments(saga_id, planned) as moments:
            await self.client.start_workflow(workflow.__name__, args=args, id=saga_id, task_queue=self.task_queue)
            report = await asyncio.wait_for(handle.result(), ENDS_WITHIN)
            report = await asyncio.wait_for(settled(self.client, report), ENDS_WITHIN)
            await moments.end()
        finished = FinishedSaga(
            report=report, world=await self.world.state(), tools=tools_of(self.client), reached=moments.reached
        )
        try:
            finished.check(judged_as)
        except AssertionError as error:
            error.add_note(f"{report.model_dump_json(indent=1)}\n{moments.reached}\ncancelled at {cancel_at}")
            raise
        return finished

    def new_id(self) -> str:
        """A new workflow id, whose history is replayed at the end."""
        self.started.append(f"saga-{uuid.uuid4().hex[:12]}")
        return self.started[-1]

    def worker(self, *, cached: int = 100) -> Worker:
        """Another worker; with ``cached=0`` it leaves no workflow in this process when it stops."""
        return Worker(
            self.client,
            task_queue=self.task_queue,
            workflows=WORKFLOWS,
            max_cached_workflows=cached,
            max_heartbeat_throttle_interval=_HEARTBEATS,
            default_heartbeat_throttle_interval=_HEARTBEATS,
            sticky_queue_schedule_to_start_timeout=timedelta(seconds=1),
        )

    async def replay(self) -> None:
        """Replay the histories of all workflows started since the last call, without the cache."""
        await check_workflows(self.client, [self.started.pop() for _ in range(len(self.started))], WORKFLOWS)


@asynccontextmanager
async def saga_runner(client: Client, world: WorldUnderTest) -> AsyncGenerator[SagaRunner]:
    """A runner with a worker; afterwards, the histories are replayed."""
    queue = f"runner-{uuid.uuid4().hex[:12]}"
    runner = SagaRunner(client, queue, world)
    async with providers_at(world.url), runner.worker():
        yield runner
    await runner.replay()


def _action(action: Action) -> Do:
    calls = (action,) if isinstance(action, Call) else action
    return Do(steps=tuple((one.tool, one.faults.model_dump(mode="json")) for one in calls))

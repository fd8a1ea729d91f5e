"""Injects the faults of ``check`` and of replays into steps, and reads the providers' state before and after each."""

import asyncio
import contextvars
import json
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple, TypeVar, cast

from pydantic import JsonValue
from pydantic_core import to_jsonable_python
from temporalio import activity
from temporalio.exceptions import ApplicationError
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput
from typing_extensions import override

from countermand.agents.calls.engine import ToolActivities
from countermand.runtime.temporal_internals import METADATA_QUERY
from countermand.saga.execution.activities import activities_of, heartbeats
from countermand.saga.model.activity_inputs import CONFLICT, REFUSED, STEP_ID, StepInput, StepOutput, UndoInput
from countermand.saga.model.options import EffectStatus
from countermand.saga.model.pending import StillPending
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, JsonObject, ProbeAnswer, StepContext
from countermand.saga.model.values import load_recorded
from countermand.testing.playing import ToolInterceptor, failure, input_of

T = TypeVar("T")

State = dict[str, JsonValue]
"""The providers' state, flattened to a mapping from paths to values."""

_INJECTED = "an injected fault"


class Fault(StrEnum):
    """What goes wrong in one run of ``check``.

    Attributes:
        NONE: Nothing. The conversation commits, and is then revoked.
        REFUSAL: The provider refuses the call.
        LOST_ANSWER: The call takes effect, but no answer arrives, also not from its probe.
        LATE_REQUEST: The call gets no answer, and reaches the provider after its undo.
        KILL: The process dies after the call, so the undos get only what the saga has recorded.
        FAILING_UNDO: The undo takes effect but its answer is lost, so it is repeated.
        REPEATED_REQUEST: The provider gets the call twice with the same key. Only for idempotent tools.
        STALE_VERSION: A write names a version that is no longer current. Only for tools with ``version=``.
        EDITED_MEANWHILE: A person edits what the conversation has touched, before it is revoked. It needs ``edit=``.
        OTHER_CUSTOMERS: The same conversation commits three times, and the second is revoked first.
    """

    NONE = "none"
    REFUSAL = "refusal"
    LOST_ANSWER = "lost answer"
    LATE_REQUEST = "late request"
    KILL = "kill"
    FAILING_UNDO = "failing undo"
    REPEATED_REQUEST = "repeated request"
    STALE_VERSION = "stale version"
    EDITED_MEANWHILE = "edited meanwhile"
    OTHER_CUSTOMERS = "other customers"


_OF_WHOLE_RUNS = {Fault.NONE, Fault.EDITED_MEANWHILE, Fault.OTHER_CUSTOMERS}
FAULTS_AT_A_WRITE = tuple(fault for fault in Fault if fault not in _OF_WHOLE_RUNS)


class FaultPoint(NamedTuple):
    """Where to inject a fault: at the call of ``tool`` that comes after ``earlier`` other calls of that tool."""

    fault: Fault
    tool: str = ""
    earlier: int = 0


@dataclass(eq=False)
class Write:
    """A call with an effect, as one run has made it.

    Attributes:
        context: The activity's context variables, in which the tool's functions find their connections.
        changed: The paths of the state that its call has changed.
        undo_changed: The paths that its undos have changed.
        was_undone: Whether one of its undos has returned.
        was_refused: Whether its last undo has raised ``ToolRefused``, and none has changed the state.
    """

    tool: AnyTool
    call: StepContext
    args: JsonObject
    earlier: int
    context: contextvars.Context
    result: JsonObject | None = None
    changed: set[str] = field(default_factory=set[str])
    undo_changed: set[str] = field(default_factory=set[str])
    was_undone: bool = False
    was_refused: bool = False

    @property
    def is_irreversible(self) -> bool:
        """Whether its effect is meant to remain."""
        return self.tool.effect is Effect.IRREVERSIBLE

    def can_have(self, fault: Fault) -> bool:
        """Whether one of ``FAULTS_AT_A_WRITE`` can happen at this write."""
        if fault is Fault.REPEATED_REQUEST:
            return self.tool.guarantees.idempotent
        if fault is Fault.STALE_VERSION:
            return self.tool.tracking is not None and self.tool.tracking.write_stale is not None
        if fault is Fault.REFUSAL:
            # A queued call is sent after the commit, when a refusal can undo nothing.
            return not (self.is_irreversible and self.tool.outbox)
        return fault is Fault.LOST_ANSWER or not self.is_irreversible

    @property
    def undo_call(self) -> StepContext:
        """The context that the write's undo gets."""
        return self.call.model_copy(update={"key": f"{self.call.step_key}:undo"})


class FaultInjector(ToolInterceptor):
    """Injects one fault, and notes all writes.

    Attributes:
        target: The write into which the fault was injected; None until then.
        doubled: What the second delivery of a repeated request has changed.
        accepts_stale: Whether the provider has taken a write with an old version.
        unknown_elsewhere: The tools that no other process could find, after a kill.
    """

    def __init__(
        self,
        point: FaultPoint,
        activities: Callable[[], ToolActivities],
        read_state: Callable[[], Awaitable[object]] | None,
        stop_model: Callable[[], None],
    ) -> None:
        super().__init__()
        self.point, self._activities, self._read_state, self._stop_model = point, activities, read_state, stop_model
        self.writes: list[Write] = []
        self.target: Write | None = None
        self.doubled: list[str] = []
        self.accepts_stale = False
        self.unknown_elsewhere: list[str] = []
        self._kept: list[Callable[[], None]] = []
        self._early_undo: asyncio.Task[object] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    async def state(self) -> State:
        """Read the providers' state with the user's function, or else from the tools' ``list_effects`` and probes."""
        if self._read_state is not None:
            return _by_path(to_jsonable_python(await self._read_state(), fallback=_fields_of, bytes_mode="base64"))
        found: State = {}
        for write in [*self.writes]:
            found |= await self._within(write, _effects_of(write))
        return found

    def keep_tools(self) -> None:
        """Restore the sagas' tools and undo contexts, which the process drops after a commit or a simulated kill."""
        for restore in self._kept:
            restore()

    async def clean_up(self) -> None:
        """Undo the writes that the saga did not undo, using the real results that the fault hid from the saga."""
        for write in reversed(self.writes):
            if write.tool.undo and write.result is not None and not write.was_undone:
                tool = write.tool
                # The report has the gap already, and a failure here only leaves its effect in place.
                with suppress(Exception):
                    given = load_recorded(tool.args, write.args), load_recorded(tool.result, write.result)
                    await self._within(write, write.tool.undo(write.undo_call, *given))

    @override
    async def around(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        info, run = activity.info(), super().around
        if (step := STEP_ID.match(info.activity_id)) and step["undo"]:
            return await self._undo(input_of(given, UndoInput), lambda: run(given, inner))
        if step and (write := self._write_of(input_of(given, StepInput))):
            return await self._call(write, lambda: run(given, inner))
        target, is_lost = self.target, self.point.fault in {Fault.LOST_ANSWER, Fault.LATE_REQUEST}
        if target and is_lost and not target.is_irreversible and info.activity_type == f"{target.tool.name}.probe":
            # If the probe found the call, the step would succeed and nothing would be rolled back.
            raise failure(_INJECTED)
        return await run(given, inner)

    def _write_of(self, step: StepInput) -> Write | None:
        activities, saga_id = self._activities(), step.call.saga_id
        tool = activities.tool_for(saga_id, activity.info().activity_type)
        if tool is None or tool.effect is Effect.READ:
            return None
        activities.enter_application()
        if known := self._find(step.call):
            return known
        self._loop, earlier = asyncio.get_running_loop(), sum(write.tool.name == tool.name for write in self.writes)
        call = step.call.model_copy(update={"snapshot": step.snapshot})
        self.writes.append(Write(tool, call, step.args, earlier, contextvars.copy_context()))
        tools, contexts = activities.used.get(saga_id, {}), activities.contexts.get(saga_id, {})
        self._kept.append(lambda: activities.used.update({saga_id: tools}))
        self._kept.append(lambda: activities.contexts.update({saga_id: contexts}))
        return self.writes[-1]

    def _find(self, call: StepContext) -> Write | None:
        return next((write for write in self.writes if write.call.step_key == call.step_key), None)

    async def _deliver_answered(self, write: Write, run: Callable[[], Awaitable[object]]) -> object:
        """Deliver the target's call, and then any request that the fault adds to it."""
        # Only this snapshot still has the version from before the call.
        before = write.call
        output = await self._deliver(write, run, write.changed)
        write_stale = write.tool.tracking and write.tool.tracking.write_stale
        if self.point.fault is Fault.STALE_VERSION and write_stale:
            async with heartbeats():
                self.accepts_stale = not await write_stale(before, load_recorded(write.tool.args, write.args))
        if self.point.fault is Fault.REPEATED_REQUEST:
            await self._deliver_again(write, run)
        return output

    async def _call(self, write: Write, run: Callable[[], Awaitable[object]]) -> object:
        fault = self.point.fault
        if self.target or (write.tool.name, write.earlier) != self.point[1:] or not write.can_have(fault):
            return await self._deliver(write, run, write.changed)
        self.target, saga = write, activity.client().get_workflow_handle(write.call.saga_id)
        if fault is Fault.REFUSAL or not write.is_irreversible:
            self._stop_model()
        if fault is Fault.REFUSAL:
            await saga.cancel(reason=_INJECTED)
            # A saga that gets the cancel and the refusal in one workflow task takes the call's outcome for unknown.
            # Any query is answered only after the saga has handled the cancel.
            await saga.query(METADATA_QUERY)
            raise failure(_INJECTED, REFUSED)
        if fault is Fault.LATE_REQUEST:
            # For the provider, an undo that is sent early is the same as a call that arrives late.
            undo = UndoInput(
                tool=write.tool.name, call=write.undo_call, args=write.args, result=None, snapshot=write.call.snapshot
            )
            self._early_undo = asyncio.create_task(activities_of([write.tool])[write.tool.undo_name or ""](undo))
            await asyncio.wait([self._early_undo])
        if fault in {Fault.LOST_ANSWER, Fault.LATE_REQUEST}:
            with suppress(Exception):  # An error is lost like any other answer.
                await self._deliver(write, run, write.changed)
            if handoff := self._activities().handoffs.get(write.call.request or ""):
                # An application hands in a result that only Temporal has missed. A lost answer never reaches it.
                handoff.only_evidence = None
            raise failure(_INJECTED, final=not write.is_irreversible)
        output = await self._deliver_answered(write, run)
        if fault is Fault.KILL:
            self._forget(write.call.saga_id)
        if not write.is_irreversible:
            await saga.cancel(reason=_INJECTED)
        return output

    async def _deliver(self, write: Write, run: Callable[[], Awaitable[object]], changed: set[str]) -> object:
        async with self._noting(changed):
            output = cast("StepOutput", await run())
        write.result = output.result or write.result
        write.call = write.call.model_copy(update={"snapshot": output.snapshot or write.call.snapshot})
        return output

    async def _deliver_again(self, write: Write, run: Callable[[], Awaitable[object]]) -> None:
        first, changed = write.result, set[str]()
        with suppress(Exception):  # A provider may reject a key that it knows.
            await self._deliver(write, run, changed)
        self.doubled = sorted(changed)
        if not (changed or (self._read_state and write.changed)) and write.result != first:
            # A probe finds only one effect, and a state may show none.
            self.doubled = [f"a second result: {json.dumps(write.result)}"]
        write.changed, write.result = write.changed | changed, first

    def _forget(self, saga_id: str) -> None:
        activities = self._activities()
        activities.drop_saga(saga_id)
        own = [write.tool.name for write in self.writes if write.call.saga_id == saga_id and write.tool.undo]
        self.unknown_elsewhere = [name for name in own if activities.known.find(name) is None]
        if self.unknown_elsewhere:
            self.keep_tools()

    async def _undo(self, step: UndoInput, run: Callable[[], Awaitable[object]]) -> object:
        if (write := self._find(step.call)) is None:
            return await run()
        if write is self.target and self._early_undo and step.check is None:
            if error := self._early_undo.exception():
                raise failure(getattr(error, "message", repr(error)))
            return self._early_undo.result()
        try:
            async with self._noting(write.undo_changed):
                output = await run()
        except ApplicationError as error:
            write.was_refused = error.type in {REFUSED, CONFLICT} and not write.undo_changed
            raise
        is_first, write.was_undone = not write.was_undone, True
        if write is self.target and self.point.fault is Fault.FAILING_UNDO and is_first:
            raise failure(_INJECTED, final=False)
        return output

    @asynccontextmanager
    async def _noting(self, changed: set[str]) -> AsyncGenerator[None]:
        async with heartbeats():
            before = await self.state()
            try:
                yield
            finally:
                changed |= differing(before, await self.state())

    async def _within(self, write: Write, work: Awaitable[T]) -> T:
        """Run a tool's function as its activity did: on the application's worker, and in the same context."""
        loop, coroutine = cast("asyncio.AbstractEventLoop", self._loop), cast("Coroutine[None, None, T]", work)
        return await asyncio.wrap_future(write.context.copy().run(asyncio.run_coroutine_threadsafe, coroutine, loop))


def differing(before: State, after: State) -> set[str]:
    """The paths whose values differ."""
    return {path for path in before.keys() | after.keys() if before.get(path, ...) != after.get(path, ...)}


async def _effects_of(write: Write) -> State:
    tool, key = write.tool, write.call.step_key
    if tool.monitoring.list_effects is not None:
        listed = (effect for effect in await tool.monitoring.list_effects() if effect.status is EffectStatus.IN_EFFECT)
        return {f"{effect.kind} {effect.id}": "in effect" for effect in listed if effect.key.startswith(key)}
    try:
        answer = tool.probe and (await tool.probe(write.call, load_recorded(tool.args, write.args))).answer
    except StillPending:
        answer = ProbeAnswer.LANDED
    except Exception as error:  # noqa: BLE001 - the effect is then not known to be gone
        answer = f"unknown ({error})"
    return {} if answer in {None, ProbeAnswer.NOT_LANDED} else {f"{tool.name} {key}": str(answer)}


def _fields_of(value: object) -> object:
    """Return an object's public attributes, or else its ``str``, which may show only its address."""
    fields: dict[str, object] = getattr(value, "__dict__", {})
    return {name: inner for name, inner in fields.items() if not name.startswith("_")} or str(value)


def _by_path(value: JsonValue, path: str = "") -> State:
    """Flatten a JSON value to paths and leaves. List items become counts, so that their order does not matter."""
    if isinstance(value, dict):
        return {at: leaf for name, inner in value.items() for at, leaf in _by_path(inner, f"{path} {name}").items()}
    if isinstance(value, list):
        items = Counter(json.dumps(item, ensure_ascii=False, sort_keys=True) for item in value)
        return {f"the count of{path} {item}": count for item, count in items.items()}
    return {path.strip() or "the state": value}

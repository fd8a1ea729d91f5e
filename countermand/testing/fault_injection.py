"""Injects the faults of ``check`` and of replays into steps, and reads the providers' state before and after each.

The tools really run, and the fault is staged around them. For a lost response at ``book``, the injector lets the call
reach the provider, sees that the state has gained the path ``rows 41``, and fails the activity instead of returning
its result. The saga rolls back without that result. If ``rows 41`` is still there at the end, the injector's records
show that ``book`` created it and that its undo missed it.
"""

import asyncio
import contextvars
import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from typing import NamedTuple, cast, override

from pydantic import JsonValue
from temporalio import activity
from temporalio.exceptions import ApplicationError
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput

from countermand.agents.langgraph.transaction.rollback_notices import describe_call
from countermand.agents.langgraph.transaction.tool_activities import ToolActivities
from countermand.runtime.temporal_internals import METADATA_QUERY
from countermand.saga.execution.activities import activities_of
from countermand.saga.execution.activity_context import heartbeats
from countermand.saga.model.activity_inputs import (
    BROKEN_CALLBACK,
    CONFLICT,
    REFUSED,
    STEP_ID,
    StepInput,
    StepOutput,
    UndoInput,
    undo_activity_name,
)
from countermand.saga.model.idempotency_keys import of_same_step, undo_key_of
from countermand.saga.model.lossy_results import load_result
from countermand.saga.model.pending import StillPending
from countermand.saga.model.serialization import load_recorded
from countermand.saga.model.tool_options import EffectStatus
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import runs_on_worker
from countermand.saga.model.types import EffectKind, JsonObject, ProbeAnswer, StepContext
from countermand.testing.fresh_process import FreshProcess
from countermand.testing.harness import ToolInterceptor, failure, input_of
from countermand.testing.provider_state import ProviderState
from countermand.testing.recorded_responses import replacing
from countermand.tools.restorable.field_paths import changes_between

_RunActivity = Callable[[], Awaitable[object]]
"""Runs the intercepted activity, and so the tool's real code. It may be called more than once."""

_INJECTED = "an injected fault"


class InjectedFault(StrEnum):
    """What goes wrong in one run of a test.

    Attributes:
        NONE: Nothing. The conversation commits, and is then revoked.
        INVALID_ARGUMENT: The model passes an invalid value, which shows how the tool reports its errors.
        REFUSAL: The provider refuses the call.
        ROLLBACK: The call succeeds, and its saga is then rolled back.
        LOST_RESPONSE: The call takes effect, but no response arrives, also not from its probe.
        LATE_REQUEST: The call gets no response, and reaches the provider after its undo.
        KILL: The process dies after the call, so the undos get only what the saga has recorded.
        FAILING_UNDO: The undo takes effect but its response is lost, so it is repeated.
        REPEATED_REQUEST: The provider gets the call twice with the same key. Only for idempotent tools.
        STALE_VERSION: A write names a version that is no longer current. Only for tools with ``version=``.
        EDITED_MEANWHILE: A person edits what the conversation has touched, before it is revoked. It needs ``edit=``.
        OTHER_CUSTOMERS: The same conversation commits three times, and the second is revoked first.
    """

    NONE = "none"
    INVALID_ARGUMENT = "invalid argument"
    ROLLBACK = "rollback"
    REFUSAL = "refusal"
    LOST_RESPONSE = "lost response"
    LATE_REQUEST = "late request"
    KILL = "kill"
    FAILING_UNDO = "failing undo"
    REPEATED_REQUEST = "repeated request"
    STALE_VERSION = "stale version"
    EDITED_MEANWHILE = "edited meanwhile"
    OTHER_CUSTOMERS = "other customers"


_RUN_LEVEL_FAULTS = {InjectedFault.NONE, InjectedFault.EDITED_MEANWHILE, InjectedFault.OTHER_CUSTOMERS}
FAULTS_AT_A_WRITE = tuple(
    fault for fault in InjectedFault if fault not in {*_RUN_LEVEL_FAULTS, InjectedFault.INVALID_ARGUMENT}
)

INVALID_VALUES: dict[type, JsonValue] = {str: "invalid-value", int: -1, float: -1}
"""What ``InjectedFault.INVALID_ARGUMENT`` passes in place of a value of each type."""

_WITHOUT_RESPONSE = {InjectedFault.LOST_RESPONSE, InjectedFault.LATE_REQUEST}
"""The faults in which the saga gets no response to a call."""


class FaultPoint(NamedTuple):
    """Where to inject a fault: at the call of ``tool`` that comes after ``earlier`` other calls of that tool.

    An invalid argument is injected into the tool's first call, as the ``argument`` with this name.
    """

    fault: InjectedFault
    tool: str = ""
    earlier: int = 0
    argument: str = ""


@dataclass(eq=False)
class ObservedWrite:
    """A call with an effect, as observed in one run.

    Attributes:
        message: Names the user's message that has caused it.
        earlier: The number of earlier writes of the same tool in this run.
        context: The activity's context variables, in which the tool's functions find their connections.
        was_accepted: Whether the tool has returned a result, or said that the call is pending.
        was_pending: Whether it has said the latter.
        result: What the tool returned, even if a fault hid that from the saga.
        changed: The paths of the state that its call changed.
        undo_changed: The paths that its undos changed.
        was_undone: Whether one of its undos has returned.
        was_refused: Whether its last undo has raised ``ToolRefused``, and none has changed the state.
    """

    tool: ToolSpec
    call: StepContext
    args: JsonObject
    message: str
    earlier: int
    context: contextvars.Context
    was_accepted: bool = False
    was_pending: bool = False
    result: JsonObject | None = None
    changed: set[str] = field(default_factory=set[str])
    undo_changed: set[str] = field(default_factory=set[str])
    was_undone: bool = False
    was_refused: bool = False

    @property
    def is_irreversible(self) -> bool:
        """Whether its effect is meant to remain."""
        return self.tool.effect is EffectKind.IRREVERSIBLE

    @property
    def is_pivot(self) -> bool:
        """Whether its saga can't be rolled back after it."""
        return self.is_irreversible and not self.tool.outbox

    @property
    def description(self) -> str:
        """The call with its arguments, in one line."""
        return describe_call(self.tool.name, self.args)

    @property
    def has_lagging_read(self) -> bool:
        """Whether the call has changed the state, and its ``read`` has not shown that."""
        return bool(self.changed) and self.call.snapshot is not None and self.call.snapshot.showed_no_change

    @property
    def changed_numbers(self) -> dict[str, JsonValue]:
        """The new value of each number that the call has changed in its object, by path."""
        snapshot = self.call.snapshot
        if snapshot is None or not snapshot.has_after:
            return {}
        changes = changes_between(snapshot.before or {}, snapshot.after or {})
        return {".".join(each.path): each.ours for each in changes if {type(each.old), type(each.ours)} <= {int, float}}

    def can_have(self, fault: InjectedFault) -> bool:
        """Whether one of ``FAULTS_AT_A_WRITE`` can happen at this write."""
        if fault is InjectedFault.REPEATED_REQUEST:
            return self.tool.idempotent
        if fault is InjectedFault.STALE_VERSION:
            return self.tool.tracking is not None and self.tool.tracking.write_stale is not None
        if fault is InjectedFault.REFUSAL:
            # A call in the outbox is sent after the commit, when a refusal can undo nothing.
            return not (self.is_irreversible and self.tool.outbox)
        if fault is InjectedFault.LOST_RESPONSE:
            # If the read after a deletion fails too, nothing shows who has deleted the object. No declaration helps.
            return not self._has_deleted
        if fault is InjectedFault.LATE_REQUEST and self._is_found_by_value:
            # Such an effect is reported, and not undone: the user may have made it after the rollback.
            return False
        # The other faults test an undo.
        return not self.is_irreversible

    @property
    def _has_deleted(self) -> bool:
        snapshot = self.call.snapshot
        return snapshot is not None and snapshot.has_after and snapshot.after is None

    @property
    def _is_found_by_value(self) -> bool:
        return self.tool.is_restorable or (self.tool.probes_by_values and not self.tool.undoes_by_key)

    @property
    def undo_call(self) -> StepContext:
        """The context that the write's undo gets."""
        return self.call.model_copy(update={"key": undo_key_of(self.call.step_key)})


class FaultInjector(ToolInterceptor):
    """Injects one fault, and records all writes.

    Args:
        point: The fault, and the write that gets it.
        activities: Returns the application's activities, which exist only once it has connected.
        read_state: Reads the providers' state. Without it, the tools' ``list_effects`` and probes are asked.
        stop_model: Discards the model's remaining responses.
        fresh_process: Runs the undos after a kill, if it reaches the same providers.

    Attributes:
        message: Names the user's message that is being answered.
        state_before: The state before each saga's first write, by the saga's id.
        target: The write into which the fault was injected; None until then.
        doubled: What the second delivery of a repeated request has changed.
        accepts_stale: Whether the provider accepted a write with a stale version.
        unknown_elsewhere: The tools that no other process could find, after a kill.
        undone_here: The tools whose undos have run in this process, and not in the fresh one.
    """

    def __init__(
        self,
        point: FaultPoint,
        activities: Callable[[], ToolActivities],
        read_state: Callable[[], Awaitable[ProviderState]] | None,
        stop_model: Callable[[], None],
        fresh_process: FreshProcess | None = None,
    ) -> None:
        super().__init__()
        self.point = point
        self.message = ""
        self.writes: list[ObservedWrite] = []
        self.state_before: dict[str, ProviderState] = {}
        self.target: ObservedWrite | None = None
        self.doubled: list[str] = []
        self.accepts_stale = False
        self.unknown_elsewhere: list[str] = []
        self.undone_here: set[str] = set()
        self._undoes_elsewhere = False
        self._fresh_process = fresh_process
        self._activities = activities
        self._read_state = read_state
        self._stop_model = stop_model
        self._restorers: list[Callable[[], None]] = []
        self._early_undo: asyncio.Task[object] | None = None
        self._worker_loop: asyncio.AbstractEventLoop | None = None

    async def state(self) -> ProviderState:
        """Read the providers' state with the user's function, or else from the tools' ``list_effects`` and probes."""
        if self._read_state is not None:
            return await self._read_state()
        found: JsonObject = {}
        # A copy, since a parallel call may add a write meanwhile.
        for write in list(self.writes):
            found.update(await self._run_on_worker(write, _effects_of(write)))
        return ProviderState(found)

    @property
    def fault_name(self) -> str:
        """The fault that was really tested. Undos that stay in their process lose only their contexts."""
        return "lost context" if self.point.fault is InjectedFault.KILL and self.undone_here else self.point.fault

    async def probe_misses(self, write: ObservedWrite) -> bool:
        """Whether a tool's own probe denies an effect that the state has shown, and that no later write has touched."""
        tool = write.tool
        later = self.writes[self.writes.index(write) + 1 :]
        is_intact = (
            bool(write.changed) and not write.was_undone and not any(other.changed & write.changed for other in later)
        )
        if tool.probe is None or tool.is_restorable or not is_intact:
            return False
        # An error shows when the undo is verified.
        with suppress(Exception):
            probed = await self._run_on_worker(write, tool.probe(write.call, load_recorded(tool.args, write.args)))
            return probed.answer is ProbeAnswer.NOT_LANDED
        return False

    def restore_tools(self) -> None:
        """Restore the sagas' tools and undo contexts, which the process drops after a commit or a simulated kill."""
        for restore in self._restorers:
            restore()

    async def clean_up(self, writes: Sequence[ObservedWrite]) -> None:
        """Undo those of the writes that no saga has undone, using the real results that a fault may have hidden."""
        for write in reversed(writes):
            tool = write.tool
            if not tool.undo or write.result is None or write.was_undone:
                continue
            # The report has the gap already, and a failure here only leaves its effect in place.
            with suppress(Exception):
                args = load_recorded(tool.args, write.args)
                result = load_result(tool.result, write.result, load_recorded)
                await self._run_on_worker(write, tool.undo(write.undo_call, args, result))

    @override
    async def around(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        run = partial(super().around, given, inner)
        step_id = STEP_ID.match(activity.info().activity_id)
        if step_id and step_id["undo"]:
            return await self._undo(input_of(given, UndoInput), run)
        if step_id:
            write = self._record_write(input_of(given, StepInput))
            if write:
                return await self._call(write, run)
        if self._is_probe_of_unanswered_call():
            # If the probe found the call, the step would succeed and nothing would be rolled back.
            raise failure(_INJECTED)
        return await run()

    def _is_probe_of_unanswered_call(self) -> bool:
        """Whether the running activity is the probe of a compensable target whose response the fault dropped.

        An irreversible target has no undo to test. Its probe is the only way to learn its outcome, and must run.
        """
        if self.target is None or self.target.is_irreversible:
            return False
        is_probe = activity.info().activity_type == f"{self.target.tool.name}.probe"
        return is_probe and self.point.fault in _WITHOUT_RESPONSE

    def _record_write(self, step: StepInput) -> ObservedWrite | None:
        """Return a step's ``ObservedWrite``, which its first attempt creates; None for a read or an unknown tool."""
        activities = self._activities()
        saga_id = step.call.saga_id
        tool = activities.tool_for(saga_id, activity.info().activity_type)
        if tool is None or tool.effect is EffectKind.READ:
            return None
        # This sets the context variables that the write keeps, for the probes and undos that the injector runs itself.
        activities.enter_application()
        if known := self._find(step.call):
            return known

        self._worker_loop = asyncio.get_running_loop()
        write = ObservedWrite(
            tool=tool,
            call=step.call.model_copy(update={"snapshot": step.snapshot}),
            args=step.args,
            message=self.message,
            earlier=sum(other.tool.name == tool.name for other in self.writes),
            context=contextvars.copy_context(),
        )
        self.writes.append(write)

        # The process keeps the tools and the callers' contexts of a saga only until that saga ends. A revocation after
        # the commit needs them again, so ``restore_tools`` puts these two mappings back.
        tools = activities.used.get(saga_id, {})
        contexts = activities.contexts.get(saga_id, {})
        self._restorers.append(lambda: activities.used.update({saga_id: tools}))
        self._restorers.append(lambda: activities.contexts.update({saga_id: contexts}))
        return write

    def _find(self, call: StepContext) -> ObservedWrite | None:
        return next((write for write in self.writes if write.call.step_key == call.step_key), None)

    # Calls.

    async def _call(self, write: ObservedWrite, run: _RunActivity) -> object:
        """Run an attempt at a write, with the fault if this is the write that ``point`` names."""
        if write.call.saga_id not in self.state_before:
            async with heartbeats():
                # Of parallel calls, the first to have read the state counts: none has been delivered yet.
                self.state_before.setdefault(write.call.saga_id, await self.state())
        if not self._is_due_at(write):
            return await self._deliver(write, run, write.changed)

        self.target = write
        fault = self.point.fault
        if fault is InjectedFault.INVALID_ARGUMENT and (accepted := await self._deliver_invalid(write, run)):
            await _cancel_saga_of(write)
            return accepted
        if fault in {InjectedFault.REFUSAL, InjectedFault.INVALID_ARGUMENT}:
            self._stop_model()
            # A graph may handle a refusal and continue. The cancel makes sure that the undos run.
            await _cancel_saga_of(write)
            raise failure(_INJECTED, REFUSED)

        if fault is InjectedFault.LATE_REQUEST:
            await self._undo_before_call(write)
        if fault in _WITHOUT_RESPONSE:
            await self._deliver_and_drop_response(write, run)
            await self._roll_back_after(write)
            raise failure(_INJECTED, final=not write.is_irreversible)

        output = await self._deliver_with_extra_request(write, run)
        if fault is InjectedFault.KILL:
            await self._simulate_kill(write.call.saga_id)
        await self._roll_back_after(write)
        return output

    async def _roll_back_after(self, write: ObservedWrite) -> None:
        """End the conversation and cancel its saga, which would otherwise recover, and test no undo.

        After an irreversible effect a saga only goes forward, so its conversation continues.
        """
        if not write.is_irreversible:
            self._stop_model()
            await _cancel_saga_of(write)

    def _is_due_at(self, write: ObservedWrite) -> bool:
        """Whether this write gets the fault now. The fault is injected once, so a retry of the target gets none."""
        if self.target is not None:
            return False
        if self.point.fault is InjectedFault.INVALID_ARGUMENT:
            return write.tool.name == self.point.tool and write.args.get(self.point.argument) in INVALID_VALUES.values()
        is_named = write.tool.name == self.point.tool and write.earlier == self.point.earlier
        return is_named and write.can_have(self.point.fault)

    async def _deliver(self, write: ObservedWrite, run: _RunActivity, changed: set[str]) -> object:
        """Let a call reach its provider. Keep its result in ``write``, and add the paths it changes to ``changed``."""
        async with self._recording_changes(changed):
            output = cast("StepOutput", await run())
        write.was_accepted = True
        write.was_pending = output.pending is not None
        write.result = output.result or write.result
        write.call = write.call.model_copy(update={"snapshot": output.snapshot or write.call.snapshot})
        return output

    async def _deliver_invalid(self, write: ObservedWrite, run: _RunActivity) -> object | None:
        """Deliver a call with an invalid argument, and return its output if the provider has accepted it after all.

        Any other outcome is replaced by a refusal. The saga might otherwise probe the call until its deadline.
        """
        with suppress(Exception):
            output = cast("StepOutput", await self._deliver(write, run, write.changed))
            if write.changed or output.pending:
                return output
        return None

    async def _undo_before_call(self, write: ObservedWrite) -> None:
        """Stage a late request. For the provider, an undo that is sent early is the same as a call that is late."""
        undo_input = UndoInput(
            tool=write.tool.name, call=write.undo_call, args=write.args, result=None, snapshot=write.call.snapshot
        )
        undo = activities_of([write.tool])[undo_activity_name(write.tool)]
        # The task keeps the undo's result or error until the saga asks for this undo; see ``_undo``.
        self._early_undo = asyncio.create_task(undo(undo_input))
        await asyncio.wait([self._early_undo])

    async def _deliver_and_drop_response(self, write: ObservedWrite, run: _RunActivity) -> None:
        with suppress(Exception):  # An error is lost like any other response.
            await self._deliver(write, run, write.changed)
        if dispatcher := self._activities().dispatchers.get(write.call.request or ""):
            # The dispatcher keeps a copy of a result that no key or probe could find again, and gives it to the saga if
            # the activity fails. But this response must be lost before it reaches the process, so drop the copy.
            dispatcher.backup_result = None

    async def _deliver_with_extra_request(self, write: ObservedWrite, run: _RunActivity) -> object:
        """Deliver the target's call, and then the stale or repeated request, if the fault is one of these."""
        # ``_deliver`` replaces the snapshot, so only this context still has the version from before the call.
        call_with_old_version = write.call
        output = await self._deliver(write, run, write.changed)

        tracking = write.tool.tracking
        if self.point.fault is InjectedFault.STALE_VERSION and tracking and tracking.write_stale:
            async with heartbeats():
                args = load_recorded(write.tool.args, write.args)
                was_rejected = await tracking.write_stale(call_with_old_version, args)
                self.accepts_stale = not was_rejected
        if self.point.fault is InjectedFault.REPEATED_REQUEST:
            await self._deliver_again(write, run)
        return output

    async def _deliver_again(self, write: ObservedWrite, run: _RunActivity) -> None:
        """Repeat a call with the same key, and record in ``doubled`` any sign of a second effect."""
        first_result = write.result
        changed_again: set[str] = set()
        with suppress(Exception):  # A provider may reject a key that it knows.
            await self._deliver(write, run, changed_again)
        self.doubled = sorted(changed_again)

        # A probe finds only one effect, and the user's state may not show this tool's effects at all. A result that
        # differs, such as a new id, is then the only sign of a second effect.
        state_shows_effects = self._read_state is not None and bool(write.changed)
        if not changed_again and not state_shows_effects and write.result != first_result:
            self.doubled = [f"a second result: {json.dumps(write.result)}"]

        write.changed = write.changed | changed_again
        write.result = first_result

    async def _simulate_kill(self, saga_id: str) -> None:
        """Drop what only this process has of a saga, so that its undos get what another process would have."""
        activities = self._activities()
        activities.drop_saga(saga_id)
        to_undo = [write.tool for write in self.writes if write.call.saga_id == saga_id and write.tool.undo]
        self.unknown_elsewhere = [tool.name for tool in to_undo if activities.registry.is_missing_elsewhere(tool)]
        if self.unknown_elsewhere:
            # The gap is found. Without these tools, the rollback could not finish.
            self.restore_tools()
            return
        if self._fresh_process:
            async with heartbeats():
                self._undoes_elsewhere = await self._fresh_process.shares(await self.state())

    # Undos.

    def _in_process_of_undo(self, write: ObservedWrite) -> AbstractContextManager[None]:
        """Move a write's undo to the fresh process during a block, if the state shows that it reaches this effect."""
        tool = self._activities().registry.find(write.tool.name)
        fresh = self._fresh_process
        # A tool with a lifespan needs the connections that only a running worker opens.
        if fresh and tool and self._undoes_elsewhere and write.changed and not runs_on_worker(tool):
            return replacing(tool, "undo", partial(fresh.undo, tool.name))
        self.undone_here.add(write.tool.name)
        return nullcontext()

    async def _undo(self, step: UndoInput, run: _RunActivity) -> object:
        """Run an attempt at an undo, and record what it changes. Drop its first response if that is the fault."""
        write = self._find(step.call)
        if write is None:
            return await run()

        # After an unanswered call, the saga rechecks the undo periodically in case the request arrives late.
        is_recheck = step.check is not None
        if write is self.target and self._early_undo and step.result is None and not is_recheck:
            # The first undo has already run, before its call. Only a recheck or a resend may still find the call.
            if error := self._early_undo.exception():
                raise failure(getattr(error, "message", repr(error)))
            return self._early_undo.result()

        try:
            async with self._recording_changes(write.undo_changed):
                with self._in_process_of_undo(write):
                    output = await run()
        except ApplicationError as error:
            # A mistake in the undo's code is final too, but protects nobody.
            is_deliberate = error.type in {REFUSED, CONFLICT} and BROKEN_CALLBACK not in error.details
            write.was_refused = is_deliberate and not write.undo_changed
            raise

        is_first_success = not write.was_undone
        write.was_undone = True
        if write is self.target and self.point.fault is InjectedFault.FAILING_UNDO and is_first_success:
            raise failure(_INJECTED, final=False)
        return output

    @asynccontextmanager
    async def _recording_changes(self, changed: set[str]) -> AsyncGenerator[None]:
        """Add to ``changed`` the paths of the state that change during the block, even if the block raises."""
        async with heartbeats():
            before = await self.state()
            try:
                yield
            finally:
                changed.update(before.differing(await self.state()))

    async def _run_on_worker[T](self, write: ObservedWrite, work: Awaitable[T]) -> T:
        """Run a tool's function as its activity did: on the worker's event loop, and in the same context."""
        loop = cast("asyncio.AbstractEventLoop", self._worker_loop)
        coroutine = cast("Coroutine[None, None, T]", work)
        # The new task inherits the context in which it is scheduled.
        running = write.context.copy().run(asyncio.run_coroutine_threadsafe, coroutine, loop)
        return await asyncio.wrap_future(running)


async def _cancel_saga_of(write: ObservedWrite) -> None:
    """Cancel a saga from within the activity of one of its calls, and wait until the saga has handled that."""
    saga = activity.client().get_workflow_handle(write.call.saga_id)
    await saga.cancel(reason=_INJECTED)
    # A saga that gets the cancel and the call's result in one workflow task treats the call's outcome as unknown. Any
    # query is answered only after the saga has handled the cancel.
    await saga.query(METADATA_QUERY)


async def _effects_of(write: ObservedWrite) -> JsonObject:
    """Ask a write's tool for the effects that have this step's key. This is the state if the user has passed none."""
    tool = write.tool
    key = write.call.step_key
    if tool.list_effects is not None:
        found: JsonObject = {}
        for effect in await tool.list_effects():
            if effect.status is EffectStatus.IN_EFFECT and of_same_step(effect.key, key):
                found[f"{effect.kind} {effect.id}"] = "in effect"
        return found

    if tool.probe is None:
        return {}
    try:
        probed = await tool.probe(write.call, load_recorded(tool.args, write.args))
        answer = probed.answer
    except StillPending:
        # The provider has the request and is still working on it, so there is something to undo.
        answer = ProbeAnswer.LANDED
    except Exception as error:  # noqa: BLE001 - the effect is then not known to be gone
        answer = f"unknown ({error})"
    if answer == ProbeAnswer.NOT_LANDED:
        return {}
    return {f"{tool.name} {key}": str(answer)}

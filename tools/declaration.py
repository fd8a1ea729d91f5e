"""Attaches the undo, the probe and the price of a declaration to a tool.

A saga calls every undo in one way: with the step's context, its arguments and its result. A user writes a function
that names only what it needs. Those names also tell the saga what it can do about a call that got no response::

    undo=lambda call_key: ...     needs no result, so it can undo such a call too
    undo=lambda reference: ...    can undo a pending call, by the provider's reference
    undo=lambda result: ...       needs the result, so a probe has to find that first, or a person decides

``complete`` reads the parameters, rejects those that can't work, and wraps each function in the saga's form.
"""

import inspect
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Collection, Generator, Mapping, Sized
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from types import NoneType
from typing import Any, Literal, cast, get_args

from pydantic import BaseModel

from countermand.saga.execution.results import log_for_saga
from countermand.saga.model.errors import (
    AtLeastPartlyDone,
    ClassifiedFault,
    FaultKind,
    PartlyDone,
    ReturnedRefusal,
    ToolDeclarationError,
    ToolError,
    ToolRefused,
    ToolUnavailable,
)
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.pending import Failed, Pending, StillPending
from countermand.saga.model.policy import Money
from countermand.saga.model.tool_options import Cost, Execution, Guarantees, ToolOptions
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import (
    HEAL_FOR,
    EffectKind,
    ProbeAnswer,
    ProbeResult,
    StepContext,
    UndoResult,
)
from countermand.saga.pipeline.http_and_network_errors import got_no_response
from countermand.tools.callbacks import (
    CALL_KEY,
    UNDO_KEY,
    Function,
    ToolCallback,
    arguments_of,
    check_names_of_keys,
    defaults_of,
    field_of,
    values_for,
)
from countermand.tools.options import with_options
from countermand.tools.raised_errors import ToolErrorClassifier
from countermand.tools.refusals import RefusalMatchers, ResultCheck, matches
from countermand.tools.restorable.creations import with_guarded_undo
from countermand.tools.restorable.objects import ObjectAccessors, lock_of
from countermand.tools.restorable.updates import with_restore
from countermand.tools.results import (
    ResultSerializer,
    as_text,
    failure_in,
    fault_in,
    finished,
    held_result,
    is_partial,
    is_sentence,
)

_LONG_TIMEOUT = timedelta(minutes=5)

_ADVISE_REFUSAL = "if this very error means that there is none, match its own words, and no other error's, in refusals"

_NAMES_OF_STEP = {"call", CALL_KEY}
"""The values by which an undo can identify its call without that call's result."""

_OF_CONTEXT = {*_NAMES_OF_STEP, "principal", "reference", "undo_reference"}
"""The values of the step's context that both an undo and a probe can ask for."""


@dataclass(frozen=True)
class ToolDeclaration:
    """The arguments of a decorator. ``compensable`` and ``EffectOptions`` describe those that are not listed here.

    Attributes:
        needs_worker: As in ``ToolSpec``.
        forwards: Whether the tool only passes its calls on to a server, as an MCP tool does.
        access: The functions that read and write the object of a call. A ``restorable`` tool has these and no ``undo``.
            A ``compensable`` tool with ``read=`` has both.
    """

    effect: EffectKind
    options: ToolOptions
    undo: Function | None = None
    probe: Function | None = None
    guarantees: Guarantees | None = None
    cost: Cost | Literal["free"] | None = None
    success: ResultCheck | None = None
    refusals: RefusalMatchers = field(default_factory=RefusalMatchers)
    interrupts_first: bool = False
    needs_worker: bool = False
    alternatives: Collection[str] | None = None
    record: Callable[[Any], object] | None = None
    forwards: bool = False
    access: ObjectAccessors | None = None

    @property
    def can_look_up(self) -> bool:
        """Whether a call without a response can be looked up, by a probe or by its object's value."""
        return self.probe is not None or (self.access is not None and self.access.write is not None)

    @property
    def undo_takes_result(self) -> bool:
        """Whether the user's undo has the parameter ``result``."""
        return self.undo is not None and "result" in inspect.signature(self.undo).parameters

    def check_result(
        self, result: object, content: object, arguments: Mapping[str, object], results: ResultSerializer
    ) -> None:
        """Raise the ``ToolError`` that a returned value means, unless it is a success.

        Args:
            result: What the tool has returned.
            content: The part of that which a model reads.
            arguments: The call's arguments.
            results: Records the result of a call that is partly done.
        """
        is_refusal = self.refusals.include_result(finished(result), has_success_check=self.success is not None)
        failure = f"{as_text(content)!r:.120}" if is_refusal else self._failure_in(result, content, arguments)
        if failure is None:
            return

        may_follow_effect = fault_in(content, arguments)
        if is_refusal and not may_follow_effect:
            raise ReturnedRefusal(as_text(content))
        if is_partial(result) and self.undo_takes_result:
            # Some items of a batch have succeeded, and the undo needs the result to know which.
            raise AtLeastPartlyDone(f"it returned {failure}", result=results.record(result))
        if may_follow_effect:
            raise ClassifiedFault(f"it returned {failure}, a fault that may hide an effect", FaultKind.UNANSWERED)
        raise ClassifiedFault(
            f"it returned {failure}, which may hide an effect: {_ADVISE_REFUSAL}", FaultKind.UNRECOGNIZED
        )

    def is_ambiguous(self, content: object) -> bool:
        """Whether a result is a sentence, and nothing in the declaration says how the tool reports its errors."""
        declares_nothing = self.success is None and self.refusals.errors is None
        return declares_nothing and self.effect is not EffectKind.READ and is_sentence(content)

    @contextmanager
    def classifying_errors(self, results: ResultSerializer) -> Generator[None]:
        """Convert an exception of the tool's code, which no caller will see, to the ``ToolError`` that it means."""
        # An exception that is being handled around this call would otherwise be taken for a cause of the tool's error.
        already_handled = sys.exception()
        began = time.monotonic()
        try:
            yield
        except Exception as error:
            tool_error = self.tool_error(error, results, already_handled, began=began)
            if tool_error is error:
                raise
            if isinstance(tool_error, ToolUnavailable) and not got_no_response(error, already_handled):
                # This may be a bug. The texts of its causes are left out, because a wrapper may hide a secret.
                frames = "".join(traceback.format_tb(error.__traceback__))
                log_for_saga(f"a tool has raised {type(error).__name__}: {as_one_line(error)}\n{frames.rstrip()}")
            raise tool_error from error

    def _failure_in(self, result: object, content: object, arguments: Mapping[str, object]) -> str | None:
        """Quote a result that must not count as a success, such as ``{"ok": False}``; None for a success."""
        if self.effect is EffectKind.READ:
            # A read has no effect that could be in doubt, so its model simply gets the result, whatever that says.
            return None
        if self.success is None:
            return failure_in(content, arguments)
        return None if matches(self.success, result) else f"{as_text(content)!r:.120}"

    def error_rules(self, already_handled: BaseException | None = None, saga_id: str = "") -> ToolErrorClassifier:
        """The classifier for an attempt's error. Pass ``sys.exception()`` from before the attempt."""
        return ToolErrorClassifier(
            refusals=self.refusals.errors,
            guarantees=self.guarantees or Guarantees(),
            is_read=self.effect is EffectKind.READ,
            has_probe=self.can_look_up,
            forwards=self.forwards,
            already_handled=already_handled,
            saga_id=saga_id,
        )

    def tool_error(
        self,
        error: BaseException,
        results: ResultSerializer,
        already_handled: BaseException | None = None,
        saga_id: str = "",
        *,
        began: float | None = None,
    ) -> ToolError:
        """Convert an exception of the tool's code to the ``ToolError`` that its step records.

        ``began`` is the ``time.monotonic()`` from before the attempt.
        """
        if isinstance(error, ToolRefused | ToolUnavailable | StillPending):
            return error
        classifier = self.error_rules(already_handled, saga_id)
        if began is not None:
            classifier = replace(classifier, duration=timedelta(seconds=time.monotonic() - began))
        tool_error = classifier.judge(error)
        if isinstance(tool_error, PartlyDone) and tool_error.result is not None:
            # The undo of the finished part gets this value, so it is recorded like the result of a whole call.
            tool_error.result = results.record(tool_error.result)
        return tool_error


def complete(bare: ToolSpec, declared: ToolDeclaration, results: ResultSerializer) -> ToolSpec:
    """Apply a declaration to a tool that has only its forward call. Raises ``ToolDeclarationError``."""
    _check_alternatives(bare, declared.alternatives or ())
    if inspect.iscoroutinefunction(declared.record):
        raise ToolDeclarationError(f"tool {bare.name!r}: record is async: pass a plain function of the result")

    tool = replace(bare, restore=results.restore)
    undo = None
    if declared.undo is not None:
        undo = _UndoFunction(bare, declared.undo, declared, results)
        tool = undo.attach_to(tool)
    if declared.probe is not None:
        tool = _with_probe(tool, declared.probe, results)
    cost = declared.cost
    if isinstance(cost, Cost):
        cost = replace(cost, price=_price(bare, cost.price))

    options = declared.options
    if declared.access is not None and undo is None:
        # This is a ``restorable`` tool. Its own ``locks=`` replace the default lock.
        tool = with_restore(tool, declared.access, results)
        options = ToolOptions(locks=lock_of(bare, declared.access)) | options
    tool = with_options(tool, cost, declared.guarantees or Guarantees(), options)
    tool = replace(tool, execution=_with_default_timeouts(tool))

    # ``with_options`` assumes that the undo of every idempotent tool finds its effect by key. That is wrong for an undo
    # that takes no key or needs the result, and for the built-in undo of a ``restorable`` tool.
    has_undo_by_key = undo is not None and undo.works_by_key
    if tool.undo is not None and not has_undo_by_key:
        tool = _without_undo_by_key(tool)
    if declared.access is not None and undo is not None:
        # This is a ``compensable`` tool with ``read=``.
        tool = with_guarded_undo(tool, declared.access, results)
    return tool


def _with_default_timeouts(tool: ToolSpec) -> Execution:
    """Give an effect long timeouts where giving up early would do harm, unless the user has chosen one."""
    execution = tool.execution
    if tool.effect is EffectKind.READ or execution.timeout is not None:
        return execution
    can_resolve_unknown_outcome = tool.repeatable or tool.probe is not None or tool.is_restorable
    if not can_resolve_unknown_outcome:
        # The undo's timeout follows this one.
        return replace(execution, timeout=_LONG_TIMEOUT)
    # An undo that times out continues in its thread, and would overlap with the next attempt.
    return replace(execution, undo_timeout=execution.undo_timeout or _LONG_TIMEOUT)


def _argument_names(tool: ToolSpec) -> set[str]:
    """The arguments that a callback can ask for by name. Three names always mean something else."""
    return defaults_of(tool.args).keys() - {"args", "call", "result"}


def _check_alternatives(tool: ToolSpec, alternatives: Collection[str]) -> None:
    arguments = _argument_names(tool)
    if not set(alternatives) <= arguments:
        names = ", ".join(sorted(arguments))
        raise ToolDeclarationError(f"tool {tool.name!r}: alternatives is {alternatives!r}: list some of {names}")


def _without_undo_by_key(tool: ToolSpec) -> ToolSpec:
    """Mark a tool whose undo can't find an effect by its key, even if the provider takes keys."""
    if tool.guarantees.rejects_late_calls:
        raise ToolDeclarationError(
            f"tool {tool.name!r}: rejects_late_calls=True needs an undo by key, as a call with an unknown outcome has "
            "no result: let the undo take 'call_key' or 'call', and annotate its 'result' with '| None'"
        )
    return replace(tool, undoes_by_key=False)


# The undo.


class _UndoFunction:
    """A user's undo function, and what follows from its parameters. Raises ``ToolDeclarationError``."""

    def __init__(
        self, tool: ToolSpec, function: Function, declared: ToolDeclaration, results: ResultSerializer
    ) -> None:
        self._role = f"tool {tool.name!r}: its undo"
        self._declared = declared
        self._results = results
        self._arguments = _argument_names(tool)

        not_from_result = {"args", *self._arguments, *_OF_CONTEXT, UNDO_KEY}
        offered = {*not_from_result, "result", *results.fields}
        check_names_of_keys(function, offered, role=self._role)
        self._callback = ToolCallback.of(function, offered, tool.args, role=self._role)

        # A field of the result that is named ``reference`` hides the step's, as an argument does.
        if "reference" in results.fields and "reference" not in self._arguments:
            not_from_result.remove("reference")
        # ``lambda seat, booking_id, call_key: ...`` has an argument, a value from the result, and one from the context.
        self._from_result = self._callback.needs - not_from_result
        self._from_context = self._callback.needs - self._from_result - self._arguments

        self._check_identifies_effect()
        self._needs_result = self._cannot_do_without_result()

    @property
    def works_by_key(self) -> bool:
        """Whether the undo finds the effect by the call's key alone, and so can undo a call that got no response."""
        return self._names_step and not self._requires_result

    @property
    def _names_step(self) -> bool:
        """Whether the undo takes ``call_key`` or ``call``."""
        return bool(self._from_context & _NAMES_OF_STEP)

    @property
    def _takes_reference(self) -> bool:
        return "reference" in self._from_context

    @property
    def _is_keyed(self) -> bool:
        """Whether the undo gets a key for a provider that has one effect per key, so that a repeat is harmless."""
        guarantees = self._declared.guarantees or Guarantees()
        return guarantees.idempotent and (self._names_step or UNDO_KEY in self._from_context)

    @property
    def _requires_result(self) -> bool:
        """Whether the parameters require the result: one is a field of it, or a ``result`` that does not allow None."""
        hint = self._callback.hint("result")
        allows_none = NoneType in get_args(hint) or hint is object
        if allows_none:
            return bool(self._from_result - {"result"})
        return bool(self._from_result)

    def _cannot_do_without_result(self) -> bool:
        """Whether the undo must not run without the result, even if its parameters would allow that."""
        if self._requires_result:
            return True
        # Say the undo is ``def cancel(result: Booking | None)``, and the call got no response. Without another way to
        # find the effect, that undo could only take None to mean that there is no effect.
        has_other_way = self._is_keyed or self._takes_reference or self._declared.probe is not None
        return bool(self._from_result) and not has_other_way

    def _check_identifies_effect(self) -> None:
        """Reject an undo that would run without knowing what to undo."""
        if not self._callback.needs:
            # ``lambda: ...`` is meant to get nothing. ``cancel(id=None)`` and ``cancel(**values)`` are not.
            for parameter in inspect.signature(self._callback.function).parameters.values():
                expects_value = parameter.default is None or parameter.kind is parameter.VAR_KEYWORD
                if expects_value and not parameter.name.startswith("_"):
                    raise ToolDeclarationError(
                        f"{self._role} would get nothing in {parameter.name!r}: take 'result', or an argument of the "
                        "call by name"
                    )

        identifies_effect = self._names_step or self._takes_reference or bool(self._from_result)
        if UNDO_KEY in self._from_context and not identifies_effect:
            raise ToolDeclarationError(
                f"{self._role} gets only its own key, which does not identify the call to undo: add the parameter "
                f"{CALL_KEY!r} for that call's key"
            )

    def attach_to(self, tool: ToolSpec) -> ToolSpec:
        """Return a copy of a tool that has this undo."""

        # Whoever approves a call reads what its undo does. A bound method could not take the user's docstring.
        async def undo(call: StepContext, args: BaseModel, recorded: BaseModel | None) -> UndoResult:
            return await self._run(call, args, recorded)

        undo.__doc__ = inspect.getdoc(self._callback.function)

        # The name of a lambda is "<lambda>".
        name = getattr(self._callback.function, "__name__", "")
        return replace(
            tool,
            undo=undo,
            undoes_by_reference=self._takes_reference and not self._needs_result,
            undo_name=f"{tool.name}.{name if name.isidentifier() else 'undo'}",
        )

    async def _run(self, call: StepContext, args: BaseModel, recorded: BaseModel | None) -> UndoResult:
        """Call the user's undo with the values that it asks for."""
        can_be_polled = self._is_keyed or "undo_reference" in self._callback.needs
        if call.undo_reference is not None and not can_be_polled:
            # This undo has returned ``Pending`` before. Calling it again could make a second refund. So the wait ends
            # only with a ``StepCompletion``: a report from outside, such as the provider's webhook.
            raise StillPending(Pending(reference=call.undo_reference, deadline=HEAL_FOR))

        result = self._result_of_call(recorded)
        fields = {name: field_of(result, name) for name in self._from_result - {"result"}}
        returned = await self._callback({**values_for(args, call), **fields, "result": result})
        return _as_undo_result(finished(returned), args, effect_is_known=recorded is not None)

    def _result_of_call(self, recorded: BaseModel | None) -> object:
        """The value for the parameter ``result``. ``recorded`` is None if the saga has no result of the call."""
        if not self._from_result:
            return None
        if recorded is None and not self._needs_result:
            return None

        # If this process has made the call, it has the object itself, which is more exact than any record.
        if held := held_result.get():
            (result,) = held
            return result
        if recorded is None:
            raise ToolRefused("the undo needs the call's result, which is not known: undo the call at its provider")

        try:
            return self._results.restore(recorded)
        except ToolError:
            # The record no longer fits, say after a deployment has changed the result's class. An undo that has another
            # way to find the effect still runs.
            if self._needs_result:
                raise
            return None


def _as_undo_result(returned: object, args: BaseModel, *, effect_is_known: bool) -> UndoResult:
    """Convert an undo's return value to ``UndoResult``. Raise if it reports a failure, as some clients' results do."""
    # An undo may return the removed record, so an error field that echoes the call's argument is not a failure.
    echoed = {name: value for name, value in arguments_of(args).items() if name in {"error", "errors"}}
    # An undo that sends several requests may return all their responses.
    responses = cast("list[object]", returned) if isinstance(returned, list | tuple) else [returned]
    for response in responses:
        if failure := failure_in(response, echoed):
            raise ToolUnavailable(f"the undo returned {failure}")

    if returned is False:
        # False may mean "failed" or "nothing to undo". If the call is known to have had an effect, assume the worse.
        if effect_is_known:
            raise ToolRefused(
                "the undo returned False: if there was nothing to undo, return UndoResult(effective=False)"
            )
        return UndoResult(effective=False)
    return returned if isinstance(returned, UndoResult) else UndoResult(effective=True)


# The probe and the price.


def _with_probe(tool: ToolSpec, function: Function, results: ResultSerializer) -> ToolSpec:
    """Attach a user's function that looks up a call at its provider."""
    role = f"tool {tool.name!r}: its probe"
    offered = {"args", *_argument_names(tool), *_OF_CONTEXT}
    check_names_of_keys(function, offered, role=role)
    callback = ToolCallback.of(function, offered, tool.args, role=role)

    async def probe(call: StepContext, args: BaseModel) -> ProbeResult[BaseModel]:
        if call.has_equal_effect:
            raise ToolRefused(
                "its probe can't tell the call from an equal effect that existed before: check it at the provider"
            )
        values = values_for(args, call)
        if callback.needs == {"reference"} and values["reference"] is None:
            # The response with the reference was lost, and finding nothing under None proves nothing.
            return ProbeResult(ProbeAnswer.UNKNOWN)
        return _as_probe_result(await callback(values), args, results)

    identifies_call = bool(callback.needs & {*_NAMES_OF_STEP, "reference"})
    return replace(tool, probe=probe, probes_by_arguments=not identifies_call)


def _as_probe_result(answer: object, args: BaseModel, results: ResultSerializer) -> ProbeResult[BaseModel]:
    """Convert a probe's return value: the call's result, True, a false value for "no effect", or a ``ProbeResult``."""
    if isinstance(answer, Failed):
        return ProbeResult(ProbeAnswer.NOT_LANDED, failure=answer.reason)
    if isinstance(answer, ProbeResult):
        probed = cast("ProbeResult[Any]", answer)
        if probed.result is None:
            return probed
        return ProbeResult(probed.answer, results.record(probed.result))

    # An instance of the tool's own result model is the call's result, even if a field of it looks like an error.
    if not isinstance(answer, results.model):
        failure = failure_in(answer, arguments_of(args))
        if failure:
            # An error is truthy, and would pass for the call's result.
            raise ToolUnavailable(f"the probe returned {failure}")

    # Use the length where there is one: a data frame has no truth value.
    is_found = len(answer) > 0 if isinstance(answer, Sized) else bool(finished(answer))
    if not is_found:
        return ProbeResult(ProbeAnswer.NOT_LANDED)
    if answer is True:
        # The probe has found the effect, but does not know the call's result.
        return ProbeResult(ProbeAnswer.LANDED, results.record_found(None))
    return ProbeResult(ProbeAnswer.LANDED, results.record(answer))


def _price(tool: ToolSpec, function: Function) -> Callable[[BaseModel], Awaitable[Money]]:
    """Wrap a user's price function. It gets only arguments, because the policy needs the price before the step."""
    offered = {"args", *_argument_names(tool)}
    callback = ToolCallback.of(function, offered, tool.args, role=f"tool {tool.name!r}: its price")

    async def price(args: BaseModel) -> Money:
        return Money.model_validate(await callback(values_for(args)))

    return price

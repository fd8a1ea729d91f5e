"""``OutcomeClassifier``: what a tool's declaration says about the things that its call or its probe returns or raises.

The first row that fits decides::

    it returns or raises              a call                        a probe
    a result in ``partly_done``       is undone, and then refused   has found a part
    a result in ``refusals``          is refused                    ends only a pending call
    an exception in ``refusals``      is refused                    can't tell
    a result that passes ``success``  is done                       has found the effect
    one that fails ``success``        is doubtful                   can't tell
    one that looks like an error      is doubtful                   is retried
    any other result                  is done, given ``Evidence``   has found the effect
    any other error                   is unknown                    is retried

``saga/execution/answers.py`` then holds a call's answer against its lookup. ``tools/raised_errors.py`` has the rules
for exceptions, ``tools/undo_answers.py`` those for an undo, and ``tools/results.py`` the common forms of errors.
"""

import inspect
import sys
import traceback
from collections.abc import Awaitable, Callable, Generator, Iterable, Sized
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from numbers import Number
from typing import Any, cast, get_args

from pydantic import BaseModel, ValidationError

from countermand.saga.execution.results import log_for_saga
from countermand.saga.model.errors import (
    AtLeastPartlyDone,
    BrokenCallback,
    ClassifiedFault,
    DoubtfulAnswer,
    FaultKind,
    PartlyDone,
    PerhapsPartlyDone,
    PresumedRefusal,
    ReturnedRefusal,
    ToolDeclarationError,
    ToolError,
    ToolRefused,
    ToolUnavailable,
)
from countermand.saga.model.exception_formatting import as_one_line, for_developer
from countermand.saga.model.pending import Failed, StillPending
from countermand.saga.model.tool_options import Evidence
from countermand.saga.model.types import EffectKind, ProbeAnswer, ProbeResult
from countermand.saga.pipeline.http_and_network_errors import got_no_response, retry_after_of
from countermand.saga.pipeline.inner_calls import is_of_inner_call
from countermand.tools.call import Call
from countermand.tools.callbacks import call_function, call_undo_function
from countermand.tools.matches import Matches
from countermand.tools.options import AllOptions, Callback, ErrorClass, Predicate
from countermand.tools.raised_errors import ToolErrorClassifier
from countermand.tools.results import (
    ResultSerializer,
    as_text,
    failure_in,
    fault_in,
    finished,
)

AsyncCallback = Callable[[Call], Awaitable[object]]

_ADVISE_REFUSAL = "if this very answer means that there is none, match it in refusals=; if only a part, in partly_done="

_ADVISE_NO_ZERO = "it returned 0: return None for no effect, or ProbeResult(ProbeAnswer.LANDED, 0) for that result"

_ADVISE_OWN_REFUSAL = "an inner call has raised this: if nothing happened before, catch it, and raise ToolRefused"

_ADVISE_NO_QUESTION = "only a call can pause its run for an answer: call a tool that does not ask, or do this by hand"

_NO_TASK = ("__pregel_scratchpad",)
"""The arguments of the ``KeyError`` that LangGraph's ``interrupt()`` raises outside of a graph's task."""

_WRONG_SHAPE = (AttributeError, LookupError, TypeError)
"""What a function raises for a value that it was not written for."""

_MISTAKES = {ToolDeclarationError, AttributeError, IndexError, KeyError, NameError, TypeError}
"""No retry repairs these. Their subclasses don't count, because a provider's own errors may derive from them."""


@dataclass(frozen=True)
class OutcomeClassifier:
    """Judges the outcomes of one tool.

    Attributes:
        effect: The tool's kind of effect.
        options: Its declaration.
        results: Records its results.
        content_of: Picks the part of a result that a model reads.
        forwards: Whether the tool only passes its calls on to a server.
        is_mcp: Whether that is an MCP server, which may report a failure as an ordinary result.
        returns_nothing: Whether its annotation is ``-> None``.
    """

    effect: EffectKind
    options: AllOptions
    results: ResultSerializer
    content_of: Callable[[object], object]
    forwards: bool = False
    is_mcp: bool = False
    returns_nothing: bool = False

    # Returned values.

    @property
    def evidence(self) -> Evidence:
        """What shows that a call has worked, if ``check_result`` finds no failure in its result."""
        options = self.options
        if self.effect is EffectKind.READ or options.get("success"):
            return Evidence.DECLARATION
        has_lookup = "read" in options or options.get("probe") is not None
        is_exact = "read" in options or options.get("probe_by") in {"key", "reference"}
        is_instant = has_lookup and options.get("lands_within") == 0
        if self.returns_nothing:
            # There is no answer to misread, so a lookup is worth its time only if it can show a refusal.
            return Evidence.BOTH if is_exact and is_instant else Evidence.DECLARATION
        # Nobody can name all failures of a server that others have written.
        if options.get("refusals") is not None and not self.is_mcp:
            return Evidence.BOTH if is_exact or is_instant else Evidence.DECLARATION
        return Evidence.LOOKUP if has_lookup else Evidence.NONE

    def check_result(self, call: Call) -> None:
        """Raise the ``ToolError`` that a call's result means, if the declaration or a guess finds a failure in it."""
        returned = finished(call.result)
        if self.effect is EffectKind.READ:
            # A read has no effect that could be in doubt, so its model simply gets the result, whatever that says.
            return
        call = call.with_result(self.results.for_declaration(returned))
        content = call.result if self.is_mcp else self.content_of(returned)
        try:
            is_partial = self._is_declared(call, filter(None, [self.options.get("partly_done")]))
            is_refusal = self._is_declared(call, self._refusal_predicates)
            has_failed = is_partial or is_refusal or self._fails_success(call, content)
        except Exception as error:
            mistake = _mistake_in("success=, refusals= or partly_done=", error)
            raise DoubtfulAnswer(self.answer_in(returned), f"and then: {mistake}", FaultKind.PERMANENT) from error
        if not has_failed:
            return

        answer = self.answer_in(returned)
        is_fault = fault_in(content, call.args)
        if is_partial:
            kind = AtLeastPartlyDone if is_fault else PartlyDone
            raise kind(answer, result=self.results.record(returned))
        if is_fault:
            raise DoubtfulAnswer(answer, "a fault that may hide an effect", FaultKind.UNANSWERED)
        if is_refusal:
            raise ReturnedRefusal(answer)
        guessed = None
        if not self.options.get("success"):
            # {"status": "declined"} is also what a tool returns that has declined an invitation.
            with suppress(ValidationError):
                guessed = self.results.record(returned)
        raise DoubtfulAnswer(answer, f"which may hide an effect: {_ADVISE_REFUSAL}", result=guessed)

    def answer_in(self, returned: object) -> str:
        """What a tool has returned, in words; empty for None."""
        return "" if returned is None else as_text(self.content_of(returned))

    def probe_result(self, call: Call, returned: object) -> ProbeResult[BaseModel]:
        """Judge a probe's answer: a result, ``Matches``, True, an empty value, or a ``ProbeResult``."""
        if isinstance(returned, Matches):
            return self._new_matches(call, returned)
        if isinstance(returned, Failed):
            return ProbeResult(ProbeAnswer.NOT_LANDED, failure=returned.reason)
        if isinstance(returned, ProbeResult):
            return self._explicit_answer(call, cast("ProbeResult[Any]", returned))
        if returned is True:
            return ProbeResult(ProbeAnswer.LANDED, self.results.record_found(None))

        if returned is not False and isinstance(returned, Number) and not returned:
            # It may be a count of effects, or the balance that the call has left.
            raise BrokenCallback(for_developer("its probe has failed", _ADVISE_NO_ZERO))

        # Use the length where there is one: a data frame has no truth value.
        is_empty = len(returned) == 0 if isinstance(returned, Sized) else not finished(returned)
        # A response of ``requests`` is false if its status is an error.
        if is_empty and not failure_in(returned, call.args):
            return ProbeResult(ProbeAnswer.NOT_LANDED)
        return self._found(call.with_result(returned))

    def _new_matches(self, call: Call, matches: Matches) -> ProbeResult[BaseModel]:
        """Judge the records that are new since the baseline.

        One that looks refused still counts: it may be a successful order whose status has moved on.
        """
        baseline = call.step.baseline
        effects = matches.besides((baseline and baseline.earlier) or ())
        # No record of the baseline itself is the call's, so those are not judged.
        is_baseline = baseline is None and self.options.get("probe_by") not in {"key", "reference"}
        match list(effects.values()):
            case []:
                return ProbeResult(ProbeAnswer.NOT_LANDED)
            case [only] if not is_baseline:
                probed = self._found(call.with_result(only))
            case _:
                probed = ProbeResult[BaseModel](ProbeAnswer.UNKNOWN)
        return replace(probed, matches={digest: self.results.record(found) for digest, found in effects.items()})

    def _explicit_answer(self, call: Call, probed: ProbeResult[Any]) -> ProbeResult[BaseModel]:
        if probed.result is None:
            return probed
        if probed.answer is ProbeAnswer.LANDED:
            return self._found(call.with_result(probed.result))
        return ProbeResult(probed.answer, self.results.record(probed.result))

    def _found(self, call: Call) -> ProbeResult[BaseModel]:
        """Judge a record that a probe has found like the call's own result: providers keep failed payments too."""
        content = self.content_of(call.result)
        try:
            self.check_result(call)
        except PartlyDone:
            return ProbeResult(ProbeAnswer.INCOMPLETE, self.results.record(call.result))
        except ReturnedRefusal as refusal:
            if call.reference is not None:
                # The call was pending, so this record is its response.
                return ProbeResult(ProbeAnswer.NOT_LANDED, failure=str(refusal))
            # This does not prove "no effect": the record may be an earlier call's, or may have changed since.
            return ProbeResult(ProbeAnswer.UNKNOWN)
        except ClassifiedFault as fault:
            if fault.kind.is_transient or failure_in(content, call.args):
                raise ToolUnavailable(f"the probe returned {as_text(content):.120}") from fault
            log_for_saga(f"the probe can't tell, because {fault}")
            return ProbeResult(ProbeAnswer.UNKNOWN)
        return ProbeResult(ProbeAnswer.LANDED, self.results.record(call.result))

    def matches_refusal(self, call: Call) -> bool:
        """Whether a function in ``refusals`` fits a result, and matches it."""
        return any(matches(predicate, call) for predicate in self._refusal_predicates)

    def _is_declared(self, call: Call, predicates: Iterable[Predicate]) -> bool:
        """Whether one of the functions for a kind of failure matches a result."""
        if self.options.get("success"):
            return any(matches(predicate, call) for predicate in predicates)
        # A result that no function matches may count as a success, so the error of a function must not be ignored.
        return any(_is_true(predicate(call)) for predicate in predicates)

    @property
    def _refusal_predicates(self) -> list[Predicate]:
        return [member for member in self.options.get("refusals") or () if not isinstance(member, type)]

    def _fails_success(self, call: Call, content: object) -> bool:
        """Whether a result fails ``success``; or without that, looks like an error, such as ``{"ok": False}``."""
        success = self.options.get("success")
        return failure_in(content, call.args) is not None if success is None else not matches(success, call)

    # Exceptions.

    def tool_error(
        self, error: BaseException, call: Call, already_handled: BaseException | None = None, saga_id: str = ""
    ) -> ToolError:
        """Convert an exception of the tool's code to the ``ToolError`` that its step records.

        ``already_handled`` is the ``sys.exception()`` from before the attempt.
        """
        rules = replace(self.error_rules(already_handled, saga_id), is_resend=call.is_resend)
        meaning = self._meaning_of(error, call, rules)
        if isinstance(meaning, ToolRefused) and not rules.is_read and is_of_inner_call(rules.unwrap(error)):
            # Say the tool has placed an order, and then looks it up with a declared read, which finds none yet.
            return PerhapsPartlyDone(for_developer(str(meaning), _ADVISE_OWN_REFUSAL))
        return meaning

    def _meaning_of(self, error: BaseException, call: Call, rules: ToolErrorClassifier) -> ToolError:
        if isinstance(error, ToolRefused | ToolUnavailable | StillPending):
            return error
        if isinstance(error, ToolDeclarationError):
            return ClassifiedFault(f"ToolDeclarationError: {error}", FaultKind.PERMANENT)
        tool_error = self._classified_by_tool(error, call, rules) or rules.judge(error)
        if isinstance(tool_error, PartlyDone) and tool_error.result is not None:
            # The undo of the finished part gets this value, so it is recorded like the result of a whole call.
            tool_error.result = self.results.record(tool_error.result)
        return tool_error

    @contextmanager
    def classifying_errors(self, call: Call) -> Generator[None]:
        """Convert an exception of the tool's code, which no caller will see, to the ``ToolError`` that it means."""
        # An exception that is being handled around this call would otherwise be taken for a cause of the tool's error.
        already_handled = sys.exception()
        try:
            yield
        except Exception as error:
            tool_error = self.tool_error(error, call, already_handled)
            if tool_error is error:
                raise
            if isinstance(tool_error, ToolUnavailable) and not got_no_response(error, already_handled):
                _log_bug("a tool", error)
            raise tool_error from error

    def callback(self, option: str, function: Callback) -> AsyncCallback:
        """Wrap the function of an option, such as ``undo``. It raises ``ToolRefused`` where no retry would help."""
        invoke = call_undo_function if option in {"undo", "write", "delete"} else call_function

        async def run(call: Call) -> object:
            rules = self.error_rules(sys.exception())
            try:
                return await invoke(function, call)
            except ToolError as error:
                error.original = error
                raise
            except Exception as error:
                if classified := self._callback_error(option, error, call, rules):
                    classified.original = error
                    raise classified from error
                raise

        return run

    def _callback_error(
        self, option: str, error: Exception, call: Call, rules: ToolErrorClassifier
    ) -> ToolError | None:
        """What the exception of an undo, a probe or a read means; None leaves it to the activity's retries."""
        if isinstance(error, KeyError) and error.args == _NO_TASK:
            asked = f"its {option} was asked a question, and nobody is there to answer"
            return BrokenCallback(for_developer(asked, _ADVISE_NO_QUESTION))
        classified = self._classified_by_tool(error, call, rules)
        if isinstance(classified, PresumedRefusal):
            return ToolUnavailable(str(classified), retry_after=classified.retry_after)
        if classified:
            return classified
        if rules.is_final_refusal(error):
            return ToolRefused(str(error) or type(error).__name__)
        if type(error) in _MISTAKES and not got_no_response(error, rules.already_handled):
            _log_bug(f"{option}=", error)
            return BrokenCallback(for_developer(f"its {option} has failed", _mistake_in(f"{option}=", error)))
        return None

    def _classified_by_tool(self, raised: BaseException, call: Call, rules: ToolErrorClassifier) -> ToolError | None:
        """Apply the option ``classify``; None if that leaves an error to the other rules."""
        classify = self.options.get("classify")
        error = rules.unwrap(raised)
        if classify is None or isinstance(error, ToolError):
            return None
        try:
            error_class = classify(call.with_error(error))
        except _WRONG_SHAPE:
            # It may be written for the errors of its provider, and get a timeout.
            return None
        except Exception as mistake:  # noqa: BLE001 - it must not pass for the tool's own error
            return ClassifiedFault(_mistake_in("classify=", mistake), FaultKind.PERMANENT)

        message = str(raised) or type(error).__name__
        retry_after = retry_after_of(raised, rules.already_handled)
        return _error_of_class(error_class, message, retry_after)

    def error_rules(self, already_handled: BaseException | None = None, saga_id: str = "") -> ToolErrorClassifier:
        """The rules for an attempt's exception. Pass ``sys.exception()`` from before the attempt."""
        refusals = self.options.get("refusals")
        classes = tuple(member for member in refusals or () if isinstance(member, type))
        return ToolErrorClassifier(
            refusals=None if refusals is None else classes,
            idempotent=bool(self.options.get("idempotent")),
            is_read=self.effect is EffectKind.READ,
            has_probe=bool(self.options.get("probe") or self.options.get("write")),
            forwards=self.forwards,
            already_handled=already_handled,
            saga_id=saga_id,
        )


def matches(predicate: Callable[[Any], object], given: object) -> bool:
    """Apply a function that may not fit a result's type: many tools return a dict, or the text of an error."""
    try:
        return _is_true(predicate(given))
    except _WRONG_SHAPE:
        return False


def _is_true(verdict: object) -> bool:
    if inspect.isawaitable(verdict):
        # It is true, whatever it would return.
        raise ToolDeclarationError("it returned a coroutine: pass a function that needs no await")
    return bool(verdict)


def _error_of_class(error_class: object, message: str, retry_after: timedelta | None) -> ToolError | None:
    """Convert what ``classify`` has returned."""
    match error_class:
        case None:
            return None
        case "refused":
            return ToolRefused(message)
        case "busy":
            return PresumedRefusal(message, busy=True, retry_after=retry_after)
        case "unavailable":
            return ToolUnavailable(message, retry_after=retry_after)
        case _:
            problem = f"classify= returned {error_class!r:.40}: return None or one of {get_args(ErrorClass)}"
            return ClassifiedFault(f"ToolDeclarationError: {problem}", FaultKind.PERMANENT)


def _mistake_in(option: str, error: Exception) -> str:
    raised = "" if isinstance(error, ToolDeclarationError) else f"{type(error).__name__}: "
    return f"ToolDeclarationError in {option}: {raised}{as_one_line(error)}"


def _log_bug(source: str, error: Exception) -> None:
    # The texts of its causes are left out, because a wrapper may hide a secret.
    frames = "".join(traceback.format_tb(error.__traceback__))
    log_for_saga(f"{source} has raised {type(error).__name__}: {as_one_line(error)}\n{frames.rstrip()}")

"""What an error of a tool says about the effect of its call.

A tool that raises may have had its effect all the same: the provider made the booking, and only its response was lost.
If we took that for "nothing happened", the saga would be reported as undone while the booking remains. So an error
means "no effect" only if its type says so, or the tool's declaration does. Take this tool::

    @compensable(undo=cancel, refusals=(ClientError,))
    def create_group(name: str) -> str:
        if not name:
            raise ToolException("a group needs a name")
        try:
            logs.create_log_group(logGroupName=name)
        except Exception as error:
            raise ToolException("the group was not created") from error
        return name

- Without a name, it is refused: the ``ToolException`` has no cause, so the tool itself has decided.
- If AWS returns HTTP 400, it is refused: the ``ToolException`` only wraps a ``ClientError``, which is declared.
- If AWS returns HTTP 500, the outcome is unknown: one class stands for every status, but a server error proves nothing.
- If AWS does not respond, the outcome is unknown: ``ReadTimeoutError`` is not declared.

Nothing is guessed from the name of an error's class. A text can only make an outcome unknown: a ``ToolException``
that says "timed out" may stand for an error that the tool, or its MCP server, has caught.

The decision is one of these errors:

- ``ToolRefused``: the call certainly had no effect.
- ``PresumedRefusal``: it probably had none, as in the first case above. An undo by key runs all the same.
- ``PartlyDone``: it had a part of its effect, which is undone.
- ``ToolUnavailable``: its outcome is unknown. Its ``kind`` says how the saga recovers
  (``saga/pipeline/http_and_network_errors.py``).

Throughout, ``raised`` is the exception that the tool has raised, and ``error`` is the cause that ``unwrap`` has found.
"""

import sys
from dataclasses import dataclass
from http import HTTPStatus
from json import JSONDecodeError

from pydantic import ValidationError
from temporalio.exceptions import TemporalError

from countermand.saga.execution.results import log_for_saga
from countermand.saga.model.errors import (
    AtLeastPartlyDone,
    ClassifiedFault,
    CountermandError,
    FaultKind,
    PartlyDone,
    PresumedRefusal,
    ToolError,
    ToolRefused,
    ToolUnavailable,
)
from countermand.saga.model.exception_formatting import MAX_CHARACTERS, as_one_line, for_developer
from countermand.saga.model.masking import masked_for_log
from countermand.saga.pipeline.http_and_network_errors import (
    cause_of,
    causes,
    classify,
    got_no_response,
    has_content_blocks,
    has_retried,
    is_network_failure,
    is_of_read_request,
    is_server_error,
    is_tool_exception,
    retry_after_of,
    status_of,
    was_never_sent,
)
from countermand.tools.results import fault_in

# A tool may raise these after its effect too, so no message suggests declaring them. The first group means only these
# very classes, since a provider's own errors derive from them. The second group includes subclasses.
_TOO_GENERAL = (Exception, RuntimeError, TypeError, AttributeError, NameError, AssertionError)
_NEVER_SUGGESTED = (OSError, ExceptionGroup, JSONDecodeError, ValidationError, TemporalError)

_ADVISE_BUSY = 'if nothing has happened before this error, not even in a retry, let classify= return "busy" for it'
_ADVISE_KEY_OR_PROBE = "to resolve such a call without a person, declare a probe, or take an idempotency_key"


@dataclass(frozen=True, kw_only=True)
class ToolErrorClassifier:
    """Classifies the error of one attempt at a call.

    Attributes:
        refusals: The types that the tool declares as "no effect"; None if it omits the option. With an empty tuple, not
            even a ``ToolException`` without a cause is a refusal.
        idempotent: Whether a resent call has no second effect.
        is_read: Whether the tool only reads.
        has_probe: Whether a probe can look up its calls.
        forwards: Whether the tool only passes its calls on to a server, as an MCP tool does.
        already_handled: The exception that the caller was handling when the attempt began. Python makes it the
            context of whatever the tool raises, although it has caused nothing.
        saga_id: For the log, the saga of a call whose code runs outside an activity.
        is_resend: Whether an earlier attempt has failed.
    """

    refusals: tuple[type[Exception], ...] | None
    idempotent: bool = False
    is_read: bool = False
    has_probe: bool = False
    forwards: bool = False
    already_handled: BaseException | None = None
    saga_id: str = ""
    is_resend: bool = False

    def judge(self, raised: BaseException) -> ToolError:
        """Return the ``ToolError`` that says what an exception means for its step.

        The text is always that of ``raised``: a wrapper may leave out its cause's text to hide a secret.
        """
        error = self.unwrap(raised)
        if isinstance(error, PartlyDone):
            return self._classify_partial(raised, error)
        if isinstance(error, ToolRefused) or self._is_read_error_for_model(raised):
            return ToolRefused(str(raised))
        if retry := self._retry_after_rejection(raised, error):
            return retry
        if self._is_declared(error):
            return ToolRefused(str(raised))
        if self._is_presumed(error):
            return PresumedRefusal(str(raised))
        return self._unknown(raised, error)

    def is_final_refusal(self, raised: BaseException) -> bool:
        """Whether an error is a refusal that will not pass, unlike a rate limit or an outage."""
        error = self.unwrap(raised)
        may_pass = _is_rate_limit(error) or is_network_failure(error)
        return isinstance(error, ToolRefused) or (self._is_declared(error) and not may_pass)

    def advice(self, raised: BaseException) -> str:
        """Name the declaration that would keep this error from stopping a run; empty if there is none."""
        error = self.unwrap(raised)
        if self.is_read or isinstance(error, CountermandError):
            return ""
        if _is_rate_limit(error) or was_never_sent(error, self.already_handled):
            # With a key, the call is repeated anyway. And a rejected GET says nothing about a write before it.
            if not self.idempotent and not is_of_read_request(error):
                return _ADVISE_BUSY
        elif kind := self.type_to_declare(raised):
            change = "add it to refusals" if self.refusals else f"declare refusals=({kind.__name__},)"
            return f"if {_full_name(kind)} always means that nothing happened, {change}"
        if self.idempotent or self.has_probe:
            # The saga can already resolve an unknown outcome by itself.
            return ""
        return _ADVISE_KEY_OR_PROBE

    def unwrap(self, raised: BaseException) -> BaseException:
        """Find the error to classify: the first one in the chain of causes that is more than a wrapper."""
        chain = list(causes(raised, self.already_handled))
        for error in chain:
            if not is_tool_exception(error):
                return error
            # A ``ToolException`` of a class in ``refusals`` counts as it is, whatever its cause. But an MCP adapter has
            # one class for the server's errors and for its own timeouts, which have a cause. Declaring that class must
            # not turn a timeout into a refusal.
            if self._is_declared(error) and not has_content_blocks(error):
                return error
        return chain[-1]

    def _is_read_error_for_model(self, raised: BaseException) -> bool:
        """Whether the model should get the error of a read. A read has no effect: the only other choice is a retry."""
        return self.is_read and is_tool_exception(raised) and not got_no_response(raised, self.already_handled)

    def _retry_after_rejection(self, raised: BaseException, error: BaseException) -> ToolError | None:
        """The error that has a call resent after HTTP 429 or 409, or a network error; otherwise None."""
        if _is_rate_limit(error):
            # Even if the type is declared: a key or a probe makes another attempt safe, and that may succeed.
            can_resend = self.idempotent or self.has_probe or self.is_read
            return self._unknown(raised, error) if can_resend else None

        if self.idempotent and self.is_resend and status_of(error) == HTTPStatus.CONFLICT:
            # "A request with this key is still in progress", in the IETF's draft on Idempotency-Key, and at Stripe.
            message = f"{type(error).__name__}: {raised}"
            return ToolUnavailable(message, retry_after=retry_after_of(raised, self.already_handled))
        if is_network_failure(error) and self._is_declared(error):
            return PresumedRefusal(str(raised) or "its provider can't be reached", busy=True)
        return None

    def _is_declared(self, error: BaseException) -> bool:
        """Whether ``refusals`` covers an error. It never covers one that itself says that there may be an effect."""
        if isinstance(error, ToolUnavailable | PartlyDone) or is_server_error(error) or self._quotes_fault(error):
            return False
        if has_retried(error) and not self.is_read:
            # The provider has refused only the last request. "Already exists" may be the work of the first.
            return False
        return any(_is_of_class(error, kind) for kind in self.refusals or ())

    def _is_presumed(self, error: BaseException) -> bool:
        """Whether an unwrapped error is a ``ToolException`` by which the tool itself refused the call."""
        if not is_tool_exception(error) or self.refusals == ():
            return False
        if self._is_from_server(error):
            # A server reports every exception in this form, also one after the effect.
            return False
        return not (is_server_error(error) or _is_rate_limit(error) or self._quotes_fault(error))

    def _quotes_fault(self, error: BaseException) -> bool:
        """Whether a ``ToolException`` has only the text of a timeout, a broken connection or a server error."""
        return is_tool_exception(error) and cause_of(error, self.already_handled) is None and fault_in(str(error), {})

    def _is_from_server(self, error: BaseException) -> bool:
        """Whether a ``ToolException`` only passes on the response of a server, such as an MCP server."""
        return self.forwards or has_content_blocks(error)

    def _classify_partial(self, raised: BaseException, error: PartlyDone) -> PartlyDone:
        """Decide whether the part that the error names is all that the call has done.

        It is, unless the rest has failed with an unknown outcome, such as a timeout: that is ``AtLeastPartlyDone``.
        """
        if isinstance(error, AtLeastPartlyDone):
            return AtLeastPartlyDone(str(raised), result=error.result)
        cause = cause_of(error, self.already_handled)
        if cause is None or self._means_no_effect(cause):
            return PartlyDone(str(raised), result=error.result)
        # The usual advice after HTTP 429 is "busy", whose retry would repeat the part that is done.
        advice = "" if _is_rate_limit(self.unwrap(cause)) else self.advice(cause)
        return AtLeastPartlyDone(_with_advice(str(raised), advice, self.saga_id), result=error.result)

    def _means_no_effect(self, raised: BaseException) -> bool:
        error = self.unwrap(raised)
        return isinstance(error, ToolRefused) or self._is_declared(error) or self._is_presumed(error)

    def _unknown(self, raised: BaseException, error: BaseException) -> ToolUnavailable:
        """The error for an unknown outcome, with the type of the unwrapped ``error`` and the text of ``raised``."""
        # pydantic's own text quotes the values that it has rejected.
        text = as_one_line(raised) if isinstance(raised, ValidationError) else str(raised)
        message = _with_advice(f"{type(error).__name__}: {text}", self.advice(raised), self.saga_id)
        kind = classify(raised, self.already_handled)
        if kind is FaultKind.UNRECOGNIZED and self._quotes_fault(error):
            kind = FaultKind.UNANSWERED
        return ClassifiedFault(message, kind, retry_after=retry_after_of(raised, self.already_handled))

    def type_to_declare(self, raised: BaseException) -> type[BaseException] | None:
        """The type to suggest for ``refusals``; None if the error shows that this would be bad advice."""
        error = self.unwrap(raised)
        if got_no_response(raised, self.already_handled) or has_retried(error) or self._quotes_fault(error):
            return None
        if is_tool_exception(error):
            # For an MCP server's error, suggest ``ToolException`` itself: the adapter's own subclass is private.
            return _tool_exception() if self._is_from_server(error) else None
        if status_of(error) is not None:
            # The provider responded with a status below 500. This comes first, because some clients' HTTP errors
            # are subclasses of ``OSError``.
            return type(error)
        if type(error) in _TOO_GENERAL or isinstance(error, _NEVER_SUGGESTED):
            return None
        return type(error)


def _is_of_class(error: BaseException, kind: type[Exception]) -> bool:
    """Match a built-in class exactly. ``JSONDecodeError`` is a ``ValueError`` too, and follows the write."""
    return type(error) is kind if kind.__module__ == "builtins" else isinstance(error, kind)


def _with_advice(text: str, advice: str, saga_id: str) -> str:
    """Append advice to an error's text. Reports keep only one short line, so the text makes room for it."""
    if not advice:
        return text
    # Mask the text before it is cut: masking could make it longer again.
    line = masked_for_log(as_one_line(text))
    room = MAX_CHARACTERS - len(for_developer(" …", advice))
    if len(line) > room:
        line = f"{line[:room]} …"
    if line != text.strip():
        # The report will lack a part of the text.
        log_for_saga(f"the full error of the provider: {text}", saga_id)
    return for_developer(line.rstrip(".: "), advice)


def _full_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__name__}".removeprefix("builtins.")


def _tool_exception() -> type[Exception] | None:
    # Importing LangChain takes a second. If nothing has imported it, nothing can have raised its exception.
    return getattr(sys.modules.get("langchain_core.tools.base"), "ToolException", None)


def _is_rate_limit(error: BaseException) -> bool:
    return status_of(error) == HTTPStatus.TOO_MANY_REQUESTS

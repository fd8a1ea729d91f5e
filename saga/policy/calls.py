"""A call on its way to becoming a step: who makes it, and what the guard decides about it."""

import json
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Literal, Self

from pydantic import BaseModel, ValidationError
from temporalio import workflow

from countermand.saga.audit.entries import Ruling
from countermand.saga.execution.step import SagaStep
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.exception_formatting import as_one_line, for_developer
from countermand.saga.model.ids import find_idempotency_key
from countermand.saga.model.policy import Money
from countermand.saga.model.secret_fields import field_with_card
from countermand.saga.model.serialization import depth_of, dump_args, load
from countermand.saga.model.sizes import json_bytes, over_limit
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import FrozenModel, JsonObject, RecordedContext

_MAX_PROBLEMS_SHOWN = 8

_MAX_ARGUMENT_DEPTH = 160
"""pydantic reads 200 levels, and the payloads and records that carry the arguments need some of those."""


@dataclass(frozen=True)
class CallOrigin:
    """Who chose a call: an agent, or None for trusted code. A client's call has the rest, as in ``StepContext``."""

    agent: str | None = None
    request: str | None = field(default=None, compare=False)
    context: RecordedContext = field(default=(), compare=False)
    queue: str | None = field(default=None, compare=False)


@dataclass(frozen=True)
class ValidatedCall:
    """A call with valid arguments.

    Attributes:
        price: What the call costs; known only if a rule depends on that.
        action: With ``once_per``, the name of the call's business action.
        locks: The names of its locks, if a function of its tool computes them.
        repeated: An earlier call has done that action, so this call gets its result, and has no effect.
        replaces_gone_effect: An earlier call has done that action, but its effect has ended outside its saga.
        current: The values that the call would replace, for the person who approves it.
    """

    tool: ToolSpec
    args: JsonObject
    caller: CallOrigin
    price: Money | None = None
    action: str = ""
    locks: tuple[str, ...] = ()
    repeated: bool = False
    replaces_gone_effect: bool = False
    current: JsonObject | None = field(default=None, compare=False)


class PolicyVerdict(FrozenModel):
    """The policy's decision about one call.

    Attributes:
        agent: The agent that chose the call, if any.
        tool: The tool's name.
        args: The digest of the call's arguments.
        verdict: ``allowed``, ``refused`` or ``needs_approval``.
        rule: The rule that decided.
        reason: An explanation, for people.
    """

    agent: str | None
    tool: str
    args: str
    verdict: Ruling
    rule: str
    reason: str = ""


@dataclass(frozen=True)
class ApprovalOutcome:
    """An answer to a request for approval. ``by`` is a name for the audit log, such as ``operator:ada``."""

    answer: Literal["granted", "refused", "expired", "withdrawn", "waived"]
    by: str
    reason: str = ""

    @classmethod
    def waiver(cls, reason: str | None) -> Self | None:
        """Return an outcome that waives an approval; None without a reason."""
        return cls("waived", by="waiver", reason=reason) if reason else None


@dataclass(eq=False)
class AdmittedCall:
    """A call that is registered as a step, and so counts against limits, but may have to wait.

    Attributes:
        awaits_approval: Whether the step needs an approval that the journal does not have yet.
        approval: The answer, if it was given in advance or has arrived.
        reservation: The earlier step that counts this call against the tenant's daily limit.
    """

    call: ValidatedCall
    step: SagaStep
    awaits_approval: bool
    approval: ApprovalOutcome | None
    reservation: SagaStep | None

    def refuse(self, reason: str) -> None:
        """Record that neither the step nor its reservation was run."""
        self.step.refuse(reason)
        # A reservation that was launched may hold its amount until ``DailyLimitReservations.release_unused``.
        if self.reservation is not None and self.reservation.scheduling.task is None:
            self.reservation.refuse(reason)


# The rule ``schema``: a call's arguments must fit its tool.


def parse_arguments(model: type[BaseModel], args: JsonObject) -> BaseModel:
    """Validate untrusted arguments. Raises ``PolicyRefused``."""
    if key := find_idempotency_key(args):
        raise PolicyRefused("schema", f"{key}: Countermand sets idempotency keys itself: omit it")
    try:
        # Strict: true, "5", 1e2 and 5.0 are not integers. Parsed as JSON, in which dates and enumerations are strings.
        return model.model_validate_json(json.dumps(args), strict=True)
    except ValidationError as error:
        raise PolicyRefused("schema", describe_invalid_arguments(error)) from error
    except Exception as error:
        # A tool's validator may raise anything, which in workflow code would roll back the whole saga.
        raise PolicyRefused("schema", f"the arguments can't be checked: {type(error).__name__}: {error}") from error


def stored_arguments(args: BaseModel, max_bytes: int | None = None) -> JsonObject:
    """Convert arguments to JSON, and check that they load back unchanged. Raises ``PolicyRefused``.

    The policy judges the arguments as given, but the tool gets them as loaded from the history. A validator that
    changes a value each time it runs would make the two differ. Arguments over ``max_bytes`` are refused unchecked.
    """
    model = type(args)
    with _refusing_errors_of(model):
        stored = dump_args(args)
        card_field = field_with_card(args)
    if card_field:
        reason = f"{card_field} seems to be a card number, which is never stored"
        raise PolicyRefused("schema", for_developer(reason, "pass a reference, or see Countermand(not_secret=[...])"))
    if max_bytes is not None and (why := over_limit("arguments", json_bytes(stored), max_bytes)):
        raise PolicyRefused("schema", why)
    check_depth(stored)
    with _refusing_errors_of(model):
        # Without ``iter``, ``dict`` would take a model that has a field named ``keys`` for a mapping.
        loaded = dict(iter(load(model, stored)))

    changed = [name for name, value in args if name in args.model_fields_set and loaded.get(name) != value]
    if changed:
        detail = f"{model.__name__} changes it when saved as JSON and loaded: check its validators and serializers"
        raise PolicyRefused("schema", for_developer(f"{changed[0]} would reach the tool with another value", detail))
    return stored


def check_depth(args: JsonObject) -> None:
    """Raise ``PolicyRefused`` if arguments are nested too deeply for the payloads that will carry them."""
    is_too_deep = depth_of(args) > _MAX_ARGUMENT_DEPTH
    if is_too_deep and (not workflow.in_workflow() or workflow.patched("arguments have a maximum depth")):
        raise PolicyRefused("schema", f"its arguments are nested deeper than {_MAX_ARGUMENT_DEPTH} levels")


@contextmanager
def _refusing_errors_of(model: type[BaseModel]) -> Generator[None]:
    """A tool's serializers and validators may raise anything, which would roll back the whole saga."""
    try:
        yield
    except Exception as error:
        raise PolicyRefused("schema", f"{model.__name__} can't be stored as JSON: {as_one_line(error)}") from error


def describe_invalid_arguments(error: ValidationError) -> str:
    """What is wrong with a call's arguments, field by field."""
    problems: list[str] = []
    for problem in error.errors()[:_MAX_PROBLEMS_SHOWN]:
        path = ".".join(map(str, problem["loc"])) or "arguments"
        problems.append(f"{path}: {problem['msg']}")
    return "invalid arguments: " + "; ".join(problems)

"""The summary line of a saga in a list (user, description, money, cause), and the filters for searching lines."""

import hashlib
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime

from pydantic import AwareDatetime, Field, JsonValue, ValidationError

from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.masking import masked
from countermand.saga.model.policy import Money, in_major_units
from countermand.saga.model.reports import LASTING, Cause, Compensation, SagaState
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Frozen, Outcome
from countermand.saga.model.values import kind_of

_FIELD = re.compile(r"\{(\w+)\}")
_LONGEST_SUMMARY, _LONGEST_VALUE, _MAX_TERMS = 200, 60, 1_000


class Contents(Frozen):
    """A saga's summary text, the money that it moved or held, and the search terms of its tools and ids."""

    summary: str
    money: tuple[str, ...]
    terms: frozenset[str]


class SagaLine(Contents):
    """A saga in a list."""

    id: str
    user: str | None
    state: SagaState
    cause: Cause | None
    started: datetime


class Filters(Frozen):
    """What sagas are chosen by, in a list and for a revocation. See ``Selection``."""

    user: str | None = Field(default=None, min_length=1, max_length=256, pattern=r"^[^\x00]*$")
    thread: str | None = Field(default=None, min_length=1, max_length=2048)
    batch: str | None = Field(default=None, min_length=1, max_length=256)
    tool: str | None = Field(default=None, min_length=1, max_length=256)
    build: str | None = Field(default=None, min_length=1, max_length=256)
    id: str | None = Field(default=None, min_length=1, max_length=2048)
    task_queue: str | None = Field(default=None, min_length=1, max_length=1000)
    since: AwareDatetime | None = None
    until: AwareDatetime | None = None

    @property
    def terms(self) -> list[str]:
        """The search terms that a saga must have, the most selective first."""
        given = {"id": self.id, "thread": self.thread, "batch": self.batch, "build": self.build, "tool": self.tool}
        return [term(kind, value) for kind, value in (*given.items(), ("queue", self.task_queue)) if value]


class Search(Filters):
    """Which sagas to list, the newest first. A page continues after the line with ``after`` and ``after_id``."""

    state: SagaState | None = None
    after: AwareDatetime | None = None
    after_id: str = Field(default="", max_length=256, pattern=r"^[^\x00]*$")
    limit: int = Field(default=25, ge=1, le=100)

    def covers(self, started: datetime, saga_id: str) -> bool:
        """Whether a saga is within the dates, and after the earlier pages."""
        return (
            (self.since is None or self.since <= started)
            and (self.until is None or started < self.until)
            and (self.after is None or (started, saga_id) < (self.after, self.after_id))
        )


def term(kind: str, value: str) -> str:
    """Hash a tool name or an id into a search term, so that the index does not show the providers' ids."""
    return hashlib.sha256(f"{kind} {value}".encode(errors="backslashreplace")).hexdigest()[:32]


def contents_of(
    saga_id: str,
    state: SagaState,
    steps: Sequence[RecordedStep],
    tools: Toolset,
    *,
    labels: Mapping[str, str] | None = None,
) -> Contents:
    """Build a saga's summary, amounts and search terms from its steps with effects. ``labels`` adds terms by kind."""
    # The id of a batch's saga, and that of a turn, begin with the batch or the conversation.
    prefix = saga_id.partition("/")[0] if "/" in saga_id else ""
    session = steps[0].call.session if steps else None
    origin = {"id": saga_id, "thread": session, "batch": "" if session else prefix}
    named = [(kind, value) for kind, value in (*origin.items(), *(labels or {}).items()) if value]
    named += [("tool", step.tool) for step in steps]
    for step in steps:
        tool = tools.find(step.tool)
        declared = {**tool.trust.argument_ids, **tool.trust.result_ids} if tool else {}
        named += [
            ("id", id_) for id_ in ids_in([step.args, step.result], {name for name in declared if declared[name]})
        ]
    terms = frozenset(term(*pair) for pair in [*dict.fromkeys(named)][:_MAX_TERMS])
    if state in {SagaState.OPEN, *LASTING}:
        # Leave out the calls that were refused or undone.
        steps = [
            step for step in steps if step.outcome is not Outcome.REFUSED and step.compensation is Compensation.NONE
        ]
    money = tuple(in_major_units(amount, currency) for currency, amount in net_amounts(steps, tools).items())
    return Contents(summary=masked(_summary(steps, tools))[:_LONGEST_SUMMARY], money=money, terms=terms)


def amount_of(step: RecordedStep, tools: Toolset) -> Money | None:
    """What a step held, captured or refunded, if its tool declares that."""
    if (tool := tools.find(step.tool)) and tool.monitoring.money and step.result:
        with suppress(ValidationError):
            return Money.model_validate(step.result.get(tool.money_fields[0]))
    return None


def net_amounts(steps: Sequence[RecordedStep], tools: Toolset) -> dict[str, int]:
    """Return the net amount per currency: captures (or else holds) minus refunds. Undos are not subtracted."""
    moved = {move: Counter[str]() for move in ("capture", "hold", "refund")}
    for step in steps:
        if (amount := amount_of(step, tools)) and (move := tools.named(step.tool).monitoring.money):
            moved[move][amount.currency] += amount.amount
    total = moved["capture"] or moved["hold"]
    total.subtract(moved["refund"])
    return dict(sorted(total.items()))


def _summary(steps: Sequence[RecordedStep], tools: Toolset) -> str:
    declared: list[str] = []
    for step in steps:
        if (tool := tools.find(step.tool)) and tool.monitoring.summary:
            fields = {**step.args, **(step.result or {})}
            # A call that failed has no result.
            if fields.keys() >= set(_FIELD.findall(tool.monitoring.summary)):
                declared.append(_FIELD.sub(lambda name, fields=fields: str(fields[name[1]]), tool.monitoring.summary))
    return " · ".join(dict.fromkeys(declared or map(_in_words, steps)))


def _in_words(step: RecordedStep) -> str:
    values = [
        str(value)
        for name, value in step.args.items()
        if type(value) in {str, int, float} and not _is_id(name) and len(str(value)) <= _LONGEST_VALUE
    ]
    return step.tool.replace("_", " ").capitalize() + (f": {', '.join(values[:3])}" if values else "")


def _is_id(name: str) -> bool:
    return name == "id" or name.endswith("_arn") or kind_of(name) is not None


def ids_in(value: JsonValue, declared: set[str], field: str = "") -> Iterator[str]:
    """The values of the fields that are ``declared`` to be ids, or are named like ids."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield from ids_in(item, declared, name)
    elif isinstance(value, list):
        for item in value:
            yield from ids_in(item, declared, field)
    elif value is not None and (field in declared or _is_id(field)):
        yield str(value)

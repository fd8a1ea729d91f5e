"""The item that describes a saga in a list, and the filters by which sagas are searched.

A saga that called ``book_hotel(city="Oslo")`` and got the booking id ``bk_7`` has the summary "Book hotel: Oslo". An
operator can find it by the tool or by the id, because each becomes a search term: a hash of "tool book_hotel" or of
"id bk_7". A search hashes its filters in the same way, so the index needs no provider's id in plain text.
"""

import hashlib
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import lru_cache
from typing import Literal

from pydantic import AwareDatetime, Field, JsonValue, ValidationError

from countermand.saga.history.runs import ClosedSaga
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.changed_values import short_digest
from countermand.saga.model.exception_formatting import as_title
from countermand.saga.model.ids import BATCH_QUEUE, SagaName
from countermand.saga.model.lock_names import declared_locks
from countermand.saga.model.masking import masked, masked_json, masked_start
from countermand.saga.model.policy import Money, in_major_units
from countermand.saga.model.reports import LASTING, RollbackCause, SagaState, is_untouched
from countermand.saga.model.serialization import kind_of, leaves_in
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel, JsonObject, StepContext
from countermand.saga.model.user_accounts import stored_name
from countermand.saga.records.facts import Ending, FailureId, SagaFacts, states_of
from countermand.saga.records.money import MoneyKind

_PLACEHOLDER = re.compile(r"\{(\w+)\}")
"""A field's name in the summary that a tool declares, such as ``{city}``."""

_LONGEST_SUMMARY = 200
_LONGEST_VALUE = 60
_VALUES_PER_CALL = 3
_VALUES_PER_RESULT = 4
_MAX_TERMS = 1_000

UNKNOWN = "unknown"
"""In place of a ``MoneyKind``, stands for the sagas whose money ``is_incomplete``."""


class SearchableContents(FrozenModel):
    """A saga's summary text, the money that it moved or held, and the search terms of its tools and ids."""

    summary: str
    money: tuple[str, ...]
    terms: frozenset[str]


class SagaListItem(SearchableContents):
    """A saga in a list. It ``is_superseded`` if a later saga has its id. A record of 0.6 has no ``task_queue``."""

    id: str
    execution: str = ""
    tenant: str = ""
    task_queue: str = ""
    user: str | None
    state: SagaState
    cause: RollbackCause | None
    started: datetime
    is_superseded: bool = False
    is_resumed: bool = False
    facts: SagaFacts | None = Field(default=None, exclude=True, description="None until an old record is indexed.")

    @property
    def ending(self) -> Ending:
        """How it has ended so far. The state of a running workflow is newer than the facts."""
        return self.facts.ending if self.facts and self.state in states_of(self.facts.ending) else self.state

    @property
    def name(self) -> str:
        """The name by which commands find the saga."""
        return str(SagaName(self.id, self.execution)) if self.is_superseded else self.id


class SagaFilters(FrozenModel):
    """The criteria that select sagas, for a list or for a revocation. ``Selection`` describes each field."""

    user: str | None = Field(default=None, min_length=1, max_length=256, pattern=r"^[^\x00]*$")
    started_by: str | None = Field(default=None, min_length=1, max_length=256)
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
        values_by_kind = {
            "id": self.id,
            "thread": self.thread,
            "batch": self.batch,
            "starter": self.started_by and stored_name(self.started_by),
            "build": self.build,
            "tool": self.tool,
            "queue": self.task_queue,
        }
        return [term(kind, value) for kind, value in values_by_kind.items() if value]


class SagaQuery(SagaFilters):
    """Which sagas to list, the newest first. A page continues after the item with ``after`` and ``after_id``.

    A saga matches ``text`` if it has all its words. ``ending``, ``money`` and ``failure`` each select the sagas that a
    figure of the overview has counted.
    """

    text: str = Field(default="", max_length=256)
    state: SagaState | None = None
    ending: Ending | None = None
    money: MoneyKind | Literal["unknown"] | None = None
    failure: FailureId | None = None
    batches: tuple[str, ...] = Field(default=(), description="If there are any, a saga must be a line of one.")
    after: AwareDatetime | None = None
    after_id: str = Field(default="", max_length=256, pattern=r"^[^\x00]*$")
    limit: int = Field(default=25, ge=1, le=100)

    @property
    def batch_terms(self) -> set[str]:
        """The search terms of ``batches``."""
        return {term("batch", batch) for batch in self.batches}

    def selects(self, saga: SagaListItem) -> bool:
        """Whether a saga has the search terms, the ending, the money and the failure."""
        if not saga.terms.issuperset(self.terms) or (self.batches and saga.terms.isdisjoint(self.batch_terms)):
            return False
        facts = saga.facts or SagaFacts(ending=saga.state)
        kinds = {None, *facts.money.amounts, *([UNKNOWN] if facts.money.is_incomplete else [])}
        failures = {None, *(failure.id for failure in facts.failures)}
        return self.ending in {None, saga.ending} and self.money in kinds and self.failure in failures

    def covers(self, started: datetime, saga_id: str) -> bool:
        """Whether a saga started within the dates, and belongs to this page or a later one."""
        if self.since is not None and started < self.since:
            return False
        if self.until is not None and started >= self.until:
            return False
        # The list runs from new to old. Ids order the sagas that started at the same time.
        return self.after is None or (started, saga_id) < (self.after, self.after_id)


def term(kind: str, value: str) -> str:
    """Hash a tool name or an id into a search term, so that the index does not show the providers' ids."""
    return hashlib.sha256(f"{kind} {value}".encode(errors="backslashreplace")).hexdigest()[:32]


HAS_EFFECT_TERMS = term("index", "effects")
"""The term of each saga whose ``effect_terms`` are in the index. Records from 0.6 lack them."""

IS_EMPTY = term("index", "empty")
"""The term of each record that ``is_empty``."""


def lock_terms(names: Iterable[str]) -> set[str]:
    """Return the search terms of some locks."""
    return {term("lock", name) for name in names}


def effect_terms(step: RecordedStep, task_queue: str) -> set[str]:
    """Return the terms that two calls share if they may have changed one object.

    A call's locks name its object. Without any, only its user's equal call with an equal result has the same.
    """
    terms = lock_terms(step.call.locks)
    if not declared_locks(step.call.locks):
        caller = step.call.principal.model_dump(mode="json")
        call = short_digest([task_queue.removesuffix(BATCH_QUEUE), caller, step.tool, step.args, step.result])
        terms.add(term("call", call))
    return terms


def effect_terms_of(saga: ClosedSaga) -> set[str]:
    """Return the ``effect_terms`` of all steps of a saga."""
    return {HAS_EFFECT_TERMS}.union(*(effect_terms(step, saga.task_queue) for step in (*saga.steps, *saga.repeated)))


def contents_of(
    saga_id: str,
    state: SagaState,
    steps: Sequence[RecordedStep],
    tools: Toolset,
    *,
    labels: Mapping[str, str] | None = None,
) -> SearchableContents:
    """Build a saga's summary, amounts and search terms from its steps with effects.

    ``labels`` adds search terms by their kind, as in ``{"build": "v7"}``.
    """
    terms = _search_terms(saga_id, steps, tools, labels or {})

    # An open, committed or kept saga shows only what is in effect. Any other shows what it attempted.
    shown = steps
    if state is SagaState.OPEN or state in LASTING:
        shown = [step for step in steps if is_untouched(step.outcome, step.compensation)]

    money = tuple(in_major_units(amount, currency) for currency, amount in net_amounts(shown, tools).items())
    summary = masked(_summary(shown, tools))[:_LONGEST_SUMMARY]
    return SearchableContents(summary=summary, money=money, terms=terms)


def origin_labels(first_call: StepContext, *, thread: str, task_queue: str) -> dict[str, str]:
    """Return the labels that a saga has from its start: who has started it, in which thread and application."""
    starter = first_call.started_by or first_call.principal
    # An application runs its batches on a second queue. A search by its main queue has to find those sagas too.
    return {"starter": starter.stored.user or "", "thread": thread, "queue": task_queue.removesuffix(BATCH_QUEUE)}


def _search_terms(
    saga_id: str, steps: Sequence[RecordedStep], tools: Toolset, labels: Mapping[str, str]
) -> frozenset[str]:
    """Return the terms that find a saga: its origin, its labels, its tools, and the ids in its calls.

    Beyond ``_MAX_TERMS``, the last in that order are dropped.
    """
    searchable = [("id", saga_id)]
    session = steps[0].call.session if steps else None
    if session:
        searchable.append(("thread", session))
    elif "/" in saga_id and not (labels.get("thread") and not steps):
        # Such an id begins with the name of a conversation or of a batch, and this saga has no conversation.
        searchable.append(("batch", saga_id.partition("/")[0]))
    searchable += labels.items()
    searchable = [(kind, value) for kind, value in searchable if value]

    searchable += [("tool", step.tool) for step in steps]
    for step in steps:
        ids = ids_in([step.args, step.result], declared_id_fields(step, tools))
        searchable += [("id", id_) for id_ in ids]

    distinct = list(dict.fromkeys(searchable))
    return frozenset(term(kind, value) for kind, value in distinct[:_MAX_TERMS])


def declared_id_fields(step: RecordedStep, tools: Toolset) -> set[str]:
    """Return the arguments and result fields that a step's tool declares to be ids."""
    tool = tools.find(step.tool)
    if tool is None:
        return set()
    return {*tool.argument_ids, *(path.rpartition(".")[2] for path in tool.result_ids)}


def amount_of(step: RecordedStep, tools: Toolset) -> Money | None:
    """Return the amount that a step held, captured or refunded; None unless its tool declares that it moves money."""
    tool = tools.find(step.tool)
    if tool is None or not tool.money or not step.result:
        return None
    try:
        return Money.model_validate(step.result.get(tool.money_fields[0]))
    except ValidationError:
        # The result was too large to record, or is from a release in which the tool had other fields.
        return None


def net_amounts(steps: Sequence[RecordedStep], tools: Toolset) -> dict[str, int]:
    """Return the net amount per currency, in minor units: captures minus refunds. Undos are not subtracted.

    Holds count only if nothing was captured, because a capture takes money that a hold has already counted.
    """
    moved = {move: Counter[str]() for move in ("capture", "hold", "refund")}
    for step in steps:
        amount = amount_of(step, tools)
        if amount is None:
            continue
        if move := tools.named(step.tool).money:
            moved[move][amount.currency] += amount.amount

    total = moved["capture"] or moved["hold"]
    total.subtract(moved["refund"])
    return dict(sorted(total.items()))


def _summary(steps: Sequence[RecordedStep], tools: Toolset) -> str:
    """Join the summaries that the steps' tools declare. If there are none, describe each call by its arguments."""
    parts: list[str] = []
    for step in steps:
        declared = declared_summary(step, tools)
        if declared is not None:
            parts.append(declared)
    if not parts:
        # Two calls that differ only in their ids have the same text, and must not look like one call.
        counts = Counter(_default_summary(step) for step in steps if step.tool != RESERVE_LIMIT)
        parts = [text if count == 1 else f"{text} ({count} calls)" for text, count in counts.items()]
    return " · ".join(dict.fromkeys(parts))


def declared_summary(step: RecordedStep, tools: Toolset) -> str | None:
    """Fill in a tool's template, such as "Flight to {city}", from a step's arguments and result."""
    tool = tools.find(step.tool)
    return tool and filled_summary(tool, step.args | (step.result or {}))


def filled_summary(tool: ToolSpec, values: JsonObject) -> str | None:
    """Fill in a tool's template; None if it has none, or names a value that is missing."""
    template = tool.summary
    if not template or any(name not in values for name in _PLACEHOLDER.findall(template)):
        # The template may name a field of the result, and a call that failed has no result.
        return None
    return _PLACEHOLDER.sub(lambda placeholder: str(masked_json(values[placeholder[1]], placeholder[1])), template)


def _default_summary(step: RecordedStep) -> str:
    """Describe a call by its tool and its arguments, as in "Book hotel: Oslo, nights 2"."""
    return f"{as_title(step.tool)}: {_arguments_in_words(step)}".removesuffix(": ")


def step_summary(step: RecordedStep, tools: Toolset) -> str:
    """Name a call among those of other tools: by its tool's ``summary``, or else by its tool and its arguments."""
    return masked(declared_summary(step, tools) or _default_summary(step))


def call_in_words(step: RecordedStep, tools: Toolset) -> str:
    """Say what a call was about: by its tool's ``summary``, or else by its arguments."""
    return masked(declared_summary(step, tools) or _arguments_in_words(step))


def _arguments_in_words(step: RecordedStep) -> str:
    """The first arguments that are no ids. A call that has only ids shows those, to tell it from other calls."""
    ids, others = _short_values(step.args)
    # Without its name, a quantity would read as an order's number.
    shown = [value if isinstance(value, str) or name == "number" else _named(name, value) for name, value in others]
    return ", ".join(map(str, shown[:_VALUES_PER_CALL] or [value for _, value in ids[:_VALUES_PER_CALL]]))


def result_in_words(step: RecordedStep) -> str:
    """Say what a call has returned, with its ids first, as in "order id 57123, status paid"."""
    ids, others = _short_values(step.result or {})
    # A result that is not an object, such as a text, is recorded under the name "result".
    return ", ".join(_named(*field).removeprefix("result ") for field in [*ids, *others][:_VALUES_PER_RESULT])


def _named(name: str, value: JsonValue) -> str:
    return f"{as_title(name).lower()} {value}"


def _short_values(fields: JsonObject) -> tuple[list[tuple[str, JsonValue]], list[tuple[str, JsonValue]]]:
    """Return the first texts and numbers at any depth, masked and cut, after their names: the ids, and the others."""
    ids: list[tuple[str, JsonValue]] = []
    others: list[tuple[str, JsonValue]] = []
    for name, value in leaves_in(fields):
        found = ids if _is_named_like_id(name) else others
        # Not ``isinstance``, for which a bool is an int.
        if len(found) < _VALUES_PER_RESULT and type(value) in {str, int, float}:
            found.append((name, masked_start(value, _LONGEST_VALUE, name) if isinstance(value, str) else value))
    return ids, others


@lru_cache(maxsize=4_096)
def _is_named_like_id(field: str) -> bool:
    # An ARN is the id of a resource at AWS.
    return field == "id" or field.endswith("_arn") or kind_of(field) is not None


def ids_in(value: JsonValue, declared: set[str]) -> Iterator[str]:
    """Yield the ids at any depth of a JSON value: the fields that are ``declared`` to be ids, or are named like ids."""
    for field, leaf in leaves_in(value):
        if leaf is not None and (field in declared or _is_named_like_id(field)):
            yield str(leaf)

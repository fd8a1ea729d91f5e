"""Chooses committed sagas from their records, a page at a time, the last one to commit first.

A saga holds its locks until it ends. So of two sagas that have changed one object, the later to commit has made the
later change, whichever began first.
"""

from datetime import UTC, datetime
from typing import Self

from pydantic import AwareDatetime, Field, JsonValue, SerializerFunctionWrapHandler, model_serializer, model_validator
from temporalio import activity
from temporalio.client import Client

from countermand.saga.history.owners import may_read_saga
from countermand.saga.history.runs import ClosedSaga, describe_workflow, read_closed
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.access import Scope, TenantScope, missing_scope
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.changed_values import references_in, short_digest
from countermand.saga.model.conflicts import in_words, shown_fields
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import LASTING, SagaState
from countermand.saga.model.sizes import truncated
from countermand.saga.model.tool_descriptor import describe_undo
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.saga.model.types import EffectKind, FrozenModel, Principal, Text
from countermand.saga.model.user_accounts import AccountId
from countermand.saga.records.call_names import name_of_call
from countermand.saga.records.search import SagaFilters, amount_of, contents_of, declared_id_fields, ids_in, net_amounts
from countermand.saga.recovery.revoking import NotRevocable

CHOOSE = "countermand.choose_sagas"

_PAGE_SAGAS = 50
_PAGE_STEPS = 500
"""A page ends with the saga that reaches either number, so that it fits into a payload."""

_UNRESOLVED = {SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}

_CALL_BYTES = 200
_MOST_REFERENCES = 20


class Selection(SagaFilters):
    """Which committed or kept sagas of a tenant to revoke. All given filters must match.

    Attributes:
        tenant: The tenant whose sagas are chosen.
        user: The user on whose behalf they ran, also in an operator's batch.
        started_by: The user who has started them. A request with a user's ``scope`` sets this.
        thread: The ``thread_id`` of a wrapped graph, with or without a checkpointer, or the session of a conversation.
        batch: The id of a batch.
        tool: A tool that they have called.
        build: The build id of the worker that ran them.
        id: The id of a saga, or of an object that it has made at a provider.
        since: They began at or after this time.
        until: They began before this time.
        after: They began after the saga with this id, such as the turn ``chat-7/t3``. That saga must be in the
            request's scope.
        last: Only the newest of them that changed anything and is not revoked. Later ones that have only set its
            values again are revoked with it.
        task_queue: The task queue of their application. ``Countermand.preview_revoke`` sets its own.

    A filter that is passed must have a value. Otherwise a missing user id would choose the sagas of all users.

    Example::

        Selection(thread="chat-7", user="ada", last=True)
    """

    tenant: AccountId = "default"
    after: str | None = Field(default=None, min_length=1, max_length=256)
    last: bool = False

    @model_validator(mode="after")
    def _chooses_something(self) -> Self:
        if missing := [name for name, value in self if value is None and name in self.model_fields_set]:
            raise ValueError(f"{missing[0]} is None: pass a value, or leave it out to choose any")
        if not any(value for name, value in self if name not in {"tenant", "task_queue"}):
            raise ValueError("this would choose every saga: give a thread, batch, user, tool, build, id or time")
        return self

    @model_serializer(mode="wrap")
    def _without_missing(self, serialize: SerializerFunctionWrapHandler) -> dict[str, object]:
        """Omit the filters that were not given. Read back as None, they would fail ``_chooses_something``."""
        return {name: value for name, value in serialize(self).items() if value is not None}

    def __str__(self) -> str:
        given = self.model_dump(mode="json", exclude_defaults=True, exclude={"task_queue"})
        parts: list[str] = []
        for name, value in given.items():
            if value is True:
                parts.append(name)
            elif value:
                parts.append(f"{name} {value}")
        return ", ".join(parts)

    @property
    def scope(self) -> Scope:
        """For whom the sagas act."""
        if self.user is None:
            return TenantScope(tenant=self.tenant)
        # An operator may search for a name that is no valid account. It then matches no saga.
        return Principal.model_construct(user=self.user, tenant=self.tenant)

    def within(self, scope: Scope) -> Self:
        """Narrow it to the sagas that a scope may control. Raises ``NotRevocable`` if it names those of others."""
        limits: dict[str, str | None] = {"tenant": scope.tenant}
        if isinstance(scope, Principal):
            limits["started_by"] = scope.user
        given = self.model_dump(exclude_unset=True)
        if any(given.get(name, limit) != limit for name, limit in limits.items()):
            raise NothingToRevoke(f"no committed saga is left to revoke ({self})")
        return self.model_validate(given | limits)


class NothingToRevoke(NotRevocable):
    """A selection has no committed saga."""


class SelectionCursor(FrozenModel):
    """Where a page begins: after the saga with this id, which has ended at this time.

    The first page has no bound. This host's clock may be behind Temporal's, and would then hide the newest saga.
    """

    ended: AwareDatetime = datetime.max.replace(tzinfo=UTC)
    saga: str = ""


class SelectedStep(FrozenModel):
    """A step that is in effect. ``undo`` says how it is undone; None if it is irreversible.

    ``changes`` and ``uses`` are as in ``UndoPreview``, as far as its record shows them. ``lock_templates`` are those
    that have named its locks, if these are known. ``name`` is the call as a customer knows it.
    """

    no: int
    tool: str
    call: Text
    undo: Text | None
    changes: tuple[str, ...]
    uses: tuple[str, ...]
    lock_templates: tuple[str, ...] = ()
    captured: Money | None = None
    name: Text = Field(default="", exclude_if=lambda name: not name)


class SelectedSaga(FrozenModel):
    """A saga with its steps, the last one first. ``money`` is what its undos return, in minor units by currency.

    With ``showed_no_change``, each step was an update after which its object looked as before.
    """

    id: str
    execution: str
    task_queue: str
    user: str | None
    summary: Text
    money: dict[str, int]
    four_eyes: bool
    thread: str
    showed_no_change: bool
    steps: tuple[SelectedStep, ...]


class SelectionPage(FrozenModel):
    """Some chosen sagas. ``next`` is None after the last page.

    With ``last``, the search ends at an order that can't be chosen. ``refusal`` then says why.
    """

    sagas: tuple[SelectedSaga, ...]
    next: SelectionCursor | None
    refusal: str = ""


def unfinished(saga_id: str) -> NotRevocable:
    """The error for a last order that has not ended well."""
    return NotRevocable(
        f"the order {saga_id} is still under way or needs attention, so nothing was undone: "
        "wait for it, or name the order to undo"
    )


async def check_is_anonymous(client: Client, selection: Selection) -> None:
    """Raise ``ValueError`` if a selection needs a scope. Leaving sagas out instead would make another the ``last``."""
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    if selection.scope != TenantScope() or await records_of(client).has_saga_of_user(selection.scope, selection):
        raise missing_scope(f"the selection ({selection}) reaches sagas that have a principal")


async def resolved(client: Client, selection: Selection, scope: Scope) -> Selection:
    """Turn ``after`` into a time. Raises ``NotRevocable`` if the scope has no such saga."""
    if selection.after is None:
        return selection
    began = await _start_time(client, selection.after, scope)
    if began is None:
        raise NotRevocable(f"saga {selection.after!r} does not exist, so nothing comes after it")

    # ``since`` includes its own instant, and the named saga must not be chosen.
    since = began + datetime.resolution
    if selection.since is not None:
        since = max(since, selection.since)
    return selection.model_copy(update={"since": since})


async def _start_time(client: Client, saga_id: str, scope: Scope) -> datetime | None:
    """When a saga began: by Temporal, or else by its record. None if neither has it, or it is somebody else's."""
    if not await may_read_saga(client, saga_id, scope):
        return None
    if run := await describe_workflow(client, saga_id):
        return run.start_time
    record = await read_closed(client, saga_id)
    return record.started if record else None


@activity.defn(name=CHOOSE)
async def choose_sagas(selection: Selection, cursor: SelectionCursor) -> SelectionPage:
    """Read a page of a selection."""
    return await read_page(activity.client(), selection, cursor, limit=1 if selection.last else _PAGE_SAGAS)


async def read_page(client: Client, selection: Selection, cursor: SelectionCursor, *, limit: int) -> SelectionPage:
    """Read up to ``limit`` sagas. Raises ``AuditError`` if a record was edited."""
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    states = {*LASTING, *_UNRESOLVED} if selection.last else LASTING
    rows = await records_of(client).by_end(
        selection.scope, selection, cursor.ended, cursor.saga, states=states, limit=limit
    )
    if not rows:
        return SelectionPage(sagas=(), next=None)

    sagas: list[SelectedSaga] = []
    steps = 0
    last_read = rows[0]
    for row in rows:
        last_read = row
        # The record may have been deleted since it was listed.
        record = await read_closed(client, row.saga, row.execution)
        if record and selection.last:
            try:
                record = await _as_last_order(client, selection, record)
            except NotRevocable as error:
                return SelectionPage(sagas=(), next=None, refusal=str(error))
        if record and not record.only_repeats:
            sagas.append(selected_saga(client, record))
            steps += len(record.steps)
        if steps >= _PAGE_STEPS:
            break

    # If the database has returned as many sagas as were requested, it may have more.
    is_last_page = last_read is rows[-1] and len(rows) < limit
    next_page = None if is_last_page else SelectionCursor(ended=last_read.ended, saga=last_read.saga)
    return SelectionPage(sagas=tuple(sagas), next=next_page)


async def _as_last_order(client: Client, selection: Selection, record: ClosedSaga) -> ClosedSaga | None:
    """The order that a saga stands for: itself, or the one that it only repeats. None if that is undone.

    Raises:
        NotRevocable: That order is unfinished, or is not in the selection.
    """
    if record.state in LASTING and record.only_repeats:
        record = await _selected_original(client, selection, record)
    if record.state in _UNRESOLVED:
        raise unfinished(record.id)
    return record if record.state in LASTING else None


async def _selected_original(client: Client, selection: Selection, repeat: ClosedSaga) -> ClosedSaga:
    """The saga whose results a repeat has got. Raises ``NotRevocable`` unless it is in the selection."""
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    records = records_of(client)
    if original := await records.original_of(client, repeat):
        just_after = original.decided + datetime.resolution
        page = await records.by_end(selection.scope, selection, just_after, "", states={*SagaState}, limit=_PAGE_SAGAS)
        if any(row.execution == original.first_call.execution for row in page):
            return original
    # The original is not named, because it may be another user's.
    raise NotRevocable(
        f"{repeat.id} has only repeated what was done before, so nothing was undone: name the order to undo"
    )


def selected_saga(client: Client, record: ClosedSaga) -> SelectedSaga:
    """Reduce a saga's record to what a job needs: its steps that are in effect, and how each is undone."""
    tools = tools_of(client)
    in_effect = [step for step in reversed(record.steps) if step.in_effect and step.tool != RESERVE_LIMIT]
    steps: list[SelectedStep] = []
    undoable: list[RecordedStep] = []
    for step in in_effect:
        tool = tools.find(step.tool)
        if tool is not None and tool.effect is EffectKind.IRREVERSIBLE:
            steps.append(_selected_step(step, tools, undo=None))
            continue
        # An unknown tool counts as undoable: the worker of the saga's own queue may have a tool that this one lacks.
        undo = "" if tool is None else describe_undo(tool)
        steps.append(_selected_step(step, tools, undo))
        undoable.append(step)

    return SelectedSaga(
        id=record.id,
        execution=record.first_call.execution,
        task_queue=record.task_queue,
        user=record.principal.user,
        summary=contents_of(record.id, record.state, record.steps, tools).summary,
        money=net_amounts(undoable, tools),
        four_eyes=record.four_eyes,
        thread=record.thread,
        showed_no_change=all(step.showed_no_change for step in in_effect),
        steps=tuple(steps),
    )


def _selected_step(step: RecordedStep, tools: Toolset, undo: str | None) -> SelectedStep:
    """Describe a step. It changes what it has locked or created, and uses whatever its arguments may name.

    A ``mark`` is a digest that identifies such an object, so that sagas with an object in common are undone in order.
    """
    locked = [short_digest(["lock", name]) for name in step.call.locks]
    returned_ids: list[JsonValue] = list(ids_in(step.result, declared_id_fields(step, tools)))
    created = list(references_in(returned_ids))[:_MOST_REFERENCES]
    amount = amount_of(step, tools)
    return SelectedStep(
        no=step.no,
        tool=step.tool,
        call=truncated(f"{step.tool}({in_words(shown_fields(step.args))})", _CALL_BYTES),
        undo=undo,
        changes=(*locked, *created),
        uses=tuple(references_in(step.args))[:_MOST_REFERENCES],
        lock_templates=_lock_templates_of(step, tools),
        captured=amount if amount and tools.named(step.tool).money == "capture" else None,
        name=truncated(name_of_call(step.tool, tools.find(step.tool), step.args, step.result), _CALL_BYTES),
    )


def _lock_templates_of(step: RecordedStep, tools: Toolset) -> tuple[str, ...]:
    """The templates of a step's locks. Empty if it had no lock, or a release has changed or removed its tool's."""
    tool = tools.find(step.tool)
    if tool is None:
        return ()
    names = set(tool.locks_of(step.args, step.call.principal))
    return tool.locks if names and names.issubset(step.call.locks) else ()

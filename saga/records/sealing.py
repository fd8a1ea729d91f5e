"""Writes a saga's record and its facts, in the transaction that appends the saga's audit entries."""

import asyncio
from typing import override

from temporalio import activity
from temporalio.client import Client
from temporalio.exceptions import ApplicationError
from temporalio.worker import Interceptor, WorkflowInterceptorClassInput

from countermand.saga.audit.chain import AuditReceipt
from countermand.saga.audit.entries import HAS_LOG, RestoreEntry, SagaAuditEntries
from countermand.saga.audit.log import AuditLog
from countermand.saga.history.payloads import load_payloads
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.default_timeouts import APPEND
from countermand.saga.model.reports import LASTING
from countermand.saga.model.toolset import tools_of
from countermand.saga.records import claims
from countermand.saga.records.database import RecordDatabase
from countermand.saga.records.encryption import BODY, LIST_ITEM, envelope_of, location_of, seal
from countermand.saga.records.facts import money_declarations
from countermand.saga.records.indexing import facts_after
from countermand.saga.records.search import IS_EMPTY, SagaListItem, contents_of, effect_terms_of, origin_labels, term
from countermand.saga.records.statements import SagaRecordWrite


async def prepare(client: Client, saga: ClosedSaga) -> SagaRecordWrite:
    """Build a closed saga's ``SagaRecordWrite``: its search terms, and its list item, body and claims in envelopes."""
    labels = origin_labels(saga.first_call, thread=saga.thread, task_queue=saga.task_queue)
    # A request that has had no effect may be made again.
    labels |= {"build": saga.build, "request": "" if saga.is_empty else saga.request}
    contents = contents_of(saga.id, saga.state, saga.steps or saga.repeated, tools_of(client), labels=labels)
    if saga.repeated and not saga.steps:
        contents = contents.model_copy(update={"summary": f"Already done: {contents.summary}", "money": ()})
    item = SagaListItem(
        **contents.model_dump(),
        id=saga.id,
        task_queue=saga.task_queue,
        user=saga.principal.user,
        state=saga.state,
        cause=saga.cause,
        started=saga.started,
        is_resumed=saga.is_resumed,
    )
    owner = saga.principal.stored
    location_columns = (owner.tenant, owner.user, saga.id, saga.first_call.execution)
    of_undos = {term("inner key", key) for step in saga.steps for key in step.inner_keys}
    return SagaRecordWrite(
        saga,
        contents.terms | effect_terms_of(saga) | of_undos | ({IS_EMPTY} if saga.is_empty else set()),
        line=await seal(client, item, location_of(LIST_ITEM, *location_columns)),
        body=await seal(client, saga, location_of(BODY, *location_columns)),
        claims=claims.claims_of(saga, envelope_of(client)),
    )


class AuditWriter(Interceptor):
    """Provides the activity that appends to the audit log, and turns on auditing for the worker's sagas.

    Attributes:
        build: The build id of this process's workers, if they have one.
    """

    def __init__(self, log: AuditLog) -> None:
        self._log = log
        self.build = ""

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> None:
        # This intercepts nothing. It is the SDK's way to pass a fact about the worker into the workflow sandbox.
        input.unsafe_extern_functions[HAS_LOG] = lambda: True

    @activity.defn(name=APPEND)
    async def append(self, entries: SagaAuditEntries, closed: ClosedSaga | None) -> AuditReceipt:
        """Append the entries. Repeating the call returns the receipt of the first."""
        if any(isinstance(entry, RestoreEntry) for entry in entries.entries):
            # Otherwise anyone who can write to Temporal could pass off a truncated log as a restore, without the key.
            raise ApplicationError("only 'countermand admin restore' declares a restore", non_retryable=True)
        return await append_closed(
            activity.client(), self._log, entries, closed, task_queue=activity.info().task_queue, build=self.build
        )


async def append_closed(
    client: Client, log: AuditLog, entries: SagaAuditEntries, closed: ClosedSaga | None, *, task_queue: str, build: str
) -> AuditReceipt:
    """Append a saga's entries to the audit log, and write its record in the same transaction.

    ``closed`` is None if the saga gets no record. ``task_queue`` and ``build`` say where its workflow ran.
    """
    version = None
    if closed is not None:
        steps = [await _with_full_payloads(client, step) for step in closed.steps]
        # Revocations select committed and kept sagas by the build that made their calls. Any other version may come
        # from a later workflow, on another build.
        build_of_calls = build if closed.state in LASTING else ""
        of_worker = {"task_queue": task_queue, "build": build_of_calls}
        money_tools = money_declarations(steps, tools_of(client))
        closed = closed.model_copy(update={"steps": tuple(steps), "money_tools": money_tools, **of_worker})
        facts = await facts_after(client, RecordDatabase(lambda: log.engine, log.readers), closed)
        version = (await prepare(client, closed))._replace(facts=facts)
    return await asyncio.wrap_future(log.submit(entries.saga_id, entries.entries, version))


async def _with_full_payloads(client: Client, step: RecordedStep) -> RecordedStep:
    """Fetch the arguments and the result that a step has only as a reference to its history (``left_out``).

    The record needs the values themselves, because it outlives that history.
    """
    if step.left_out is None:
        return step
    try:
        payloads = await load_payloads(client, step.call, step.tool, step.left_out)
    except ApplicationError:
        # The payloads are lost. The log must still get its entries, and an undo of this step will report the loss.
        return step
    return step.model_copy(update={**payloads._asdict(), "left_out": None})

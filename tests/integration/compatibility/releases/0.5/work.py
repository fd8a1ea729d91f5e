"""What has written the data of 0.4 and 0.5. It ran in a checkout of each, on that checkout's code and test helpers.

Usage: work.py STATE_FOLDER finished|unfinished [AUDIT_DATABASE AUDIT_SALTS]

The first kind leaves only what an upgrade continues. The second leaves two sagas that have to end before it.
"""

import asyncio
import json
import logging
import sys
from contextlib import suppress
from datetime import UTC, datetime
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

from langchain.agents import create_agent
from langchain_core.tools import tool
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.types import Command
from temporalio.api.namespace.v1 import NamespaceConfig
from temporalio.api.workflowservice.v1 import UpdateNamespaceRequest

from countermand import Cost, Countermand, CountermandError, Guarantees, Limit, Limits, Money, Policy, Principal
from countermand import SagaRolledBack, Settings, compensable
from countermand.saga.audit.keys import KEYRING_FILE, load_signer, trust
from countermand.saga.model.types import SagaOptions
from countermand.testing.servers import until
from tests.integration.compatibility import record
from tests.integration.compatibility.deployment import NAMESPACE, TEMPORAL_FILE, Deployment, temporal_on
from tests.integration.compatibility.travel import AGENCY, CENTURY, CallEachWord, ask, book, cancel, refund, thread
from tests.support.own_graphs import NO_REDIS

IS_0_4 = version("countermand").startswith("0.4")
owned_by = import_module(f"countermand.saga.history.{'requests' if IS_0_4 else 'temporal_queries'}").owned_by
FOLDER = Path(sys.argv[1])
URLS = dict(zip(("audit_database", "audit_salts"), sys.argv[3:]))
ADA = Principal(user="ada")
MESSAGES = {
    "committed": "book:flight book:hotel",
    "rolled-back": "book:bus book:car",
    "refunded": "refund:cruise",
    "earlier": "book:ferry",
    "half-undone": "book:boat rent:cabin book:bike book:car",
    "revoked": "book:gondola",
}


@compensable(
    undo=cancel,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost=Cost(lambda item: Money(amount=30_00, currency="eur")),
    locks="rental:{item}",
)
@tool
def rent(item: str, idempotency_key: str) -> str:
    """Rent something for 30 EUR."""
    AGENCY.bookings[idempotency_key] = item
    return f"reference of {item}"


def agent_of(sagas, checkpointer=None, **options):
    graph = create_agent(CallEachWord(), [book, refund, rent, ask], checkpointer=checkpointer)
    return sagas.wrap(graph, reads=["ask"], **options)


async def send(agent, name, text, **more):
    with suppress(SagaRolledBack):
        await agent.ainvoke({"messages": [text]}, thread(name, **more))


async def finished(sagas, threads):
    AGENCY.refuses_to_cancel = "cabin"
    agent = agent_of(sagas, threads)
    for name, text in MESSAGES.items():
        await send(agent, name, text)
    await send(agent, "request", "book:taxi", idempotency_key="webhook-1")
    limits = Limits(day=Limit(money=Money(amount=50_00, currency="eur")))
    await send(agent_of(sagas, threads, principal=ADA, policy=Policy(limits=limits)), "limited", "rent:skis")
    # A busy day, whose oldest purchases are only sums.
    day = datetime.now(UTC).date().isoformat()
    busy = {"tenant": "busy", "day": day, "reserved": [], "summed": 3, "summed_amounts": {"eur": 45_00}}
    client = await sagas.client()
    await client.start_workflow("LimitsWorkflow", busy, id=f"limits/busy/{day}", task_queue=sagas.task_queue)
    approving = agent_of(sagas, threads, policy=Policy(approvals={"book": "always"}))
    await send(approving, "approved", "book:jet")
    await approving.ainvoke(Command(resume={"decisions": [{"type": "approve"}]}), thread("approved"))
    revoked = await sagas.areport(agent, thread("revoked"))
    await sagas.arevoke(revoked.id, by="grace", reason="sent back")

    served = await asyncio.to_thread(sagas.serve, agent_of(sagas), name="travel")
    # The session continues as new after its second turn, as a long one does.
    start = {"graph": served.model_dump(mode="json"), "turns_per_run": 2}
    owner = owned_by(SagaOptions(), ADA)
    session = await client.start_workflow(
        "ChatSession", start, id="chat", task_queue=sagas.task_queue, search_attributes=owner
    )
    chat = sagas.chat(served, session="chat", principal=ADA)
    assert (await chat.asay("book:tour", idempotency_key="message-1")).ending == "committed"
    assert (await chat.asay("book:" + "long" * 150, idempotency_key="message-2")).ending == "committed"
    assert (await chat.asay("book:kayak book:car")).ending == "compensated"
    fact = {"name": "seat", "value": "window", "expected_version": 0}
    await client.get_workflow_handle(session.id).execute_update("countermand.put_fact", fact)

    # The outcomes of a batch are compressed, as those of over a thousand lines are.
    import_module("countermand.agents.swarm.state" if IS_0_4 else "countermand.agents.batch.state").LISTED = 1
    lines = ["book:tram", "book:scooter book:car", "book:zeppelin"]
    with suppress(CountermandError):
        await sagas.arun_batch(lines, graph=served, idempotency_key="monday", concurrency=1, stop_after_failures=1)
    await sagas.arun_batch(["book:sledge", "refund:balloon"], graph=served, idempotency_key="sunday", concurrency=1)

    await until(lambda: is_idle(client))
    own_workflows = client.list_workflows("WorkflowType IN ('ApplicationSaga', 'GraphTurn')")
    reports = [(await sagas.areport(run.id)).model_dump(mode="json") async for run in own_workflows]
    (FOLDER / "reports.jsonl").write_text("".join(json.dumps(report) + "\n" for report in reports))

    if not URLS:
        (FOLDER / "bundles").mkdir()
        for name in (*record.BUNDLED, "approved"):
            await record._save_bundle(Deployment(sagas, agent), name, FOLDER / "bundles" / f"{name}.json")


async def unfinished(sagas, threads):
    agent = agent_of(sagas, threads)
    await send(agent, "paused", "book:train ask:dinner book:dinner")
    await send(agent, "terminated", "book:tent ask:dinner")
    terminated = await sagas.areport(agent, thread("terminated"))
    await (await sagas.client()).get_workflow_handle(terminated.id).terminate("the machine died")


async def is_idle(client):
    async for run in client.list_workflows("ExecutionStatus = 'Running'"):
        now = (await client.get_workflow_handle(run.id).describe()).raw_description
        if now.pending_activities or now.pending_children or now.HasField("pending_workflow_task"):
            return False
    return True


async def main():
    trust(FOLDER / KEYRING_FILE, load_signer(FOLDER), 0)
    async with temporal_on(FOLDER / TEMPORAL_FILE) as temporal:
        config = NamespaceConfig()
        config.workflow_execution_retention_ttl.FromTimedelta(CENTURY)
        request = UpdateNamespaceRequest(namespace=NAMESPACE, config=config)
        await temporal.client.workflow_service.update_namespace(request)

    async with temporal_on(FOLDER / TEMPORAL_FILE) as temporal:
        settings = Settings(
            temporal_host=temporal.host,
            namespace=NAMESPACE,
            test_server=True,
            redis_url=NO_REDIS,
            state_folder=FOLDER,
            record_days=CENTURY.days,
            record_runs=True,
            **URLS,
        )
        async with (
            AsyncSqliteSaver.from_conn_string(str(FOLDER / "threads.db")) as threads,
            Countermand(book, refund, rent, name="travel", resume_within=CENTURY, settings=settings) as sagas,
        ):
            await globals()[sys.argv[2]](sagas, threads)
            await until(lambda: is_idle(temporal.client))

    bookings = AGENCY.bookings | {each.call_key: each.item for each in AGENCY.cancellations}
    if IS_0_4:
        undo_keys = {key: f"{key}:undo" for key in bookings}
    else:
        from countermand.saga.model.idempotency_keys import undo_key_of

        undo_keys = {key: undo_key_of(key) for key in bookings}
    assert all(each.undo_key == undo_keys[each.call_key] for each in AGENCY.cancellations)
    agency = {"bookings": bookings, "cancellations": AGENCY.cancellations, "refunds": AGENCY.refunds}
    print(json.dumps({"agency": agency, "undo_keys": undo_keys}, indent=2))


# A history has the stack trace of each failure, with the paths of this machine.
sys.tracebacklimit = 0
logging.disable(logging.WARNING)
asyncio.run(main())

"""Record what this version writes as a new folder in ``releases/``: ``make freeze RELEASE=0.6``."""

import asyncio
import logging
import sys
from collections.abc import Generator
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from shutil import copytree
from tempfile import TemporaryDirectory

from temporalio.api.namespace.v1 import NamespaceConfig
from temporalio.api.workflowservice.v1 import UpdateNamespaceRequest
from temporalio.client import Client
from temporalio.worker import Worker

from countermand import Countermand, SagaRolledBack
from countermand.agents.chat.session_state import SessionInput
from countermand.agents.chat.workflows.chat_session import start_session
from countermand.agents.langgraph.transaction.run_recorder import read_conversation
from countermand.runtime.client import options_of
from countermand.runtime.databases import open_checkpoints
from countermand.saga.audit.keys import KEYRING_FILE, load_signer, trust
from countermand.testing.replay.bundling import make_bundle
from countermand.testing.servers import until
from tests.integration.compatibility.deployment import (
    NAMESPACE,
    TEMPORAL_FILE,
    Deployment,
    deployed,
    freeze_state,
    temporal_on,
    write_keys,
)
from tests.integration.compatibility.endings import ENDINGS, QUEUE, recorder_on_new_servers
from tests.integration.compatibility.frozen import MANIFEST, checksum, manifest_of
from tests.integration.compatibility.interface import interface
from tests.integration.compatibility.long_sagas import LONG_SAGAS, OWN_QUEUE, TOOLS
from tests.integration.compatibility.travel import AGENCY, CENTURY, thread
from tests.support.histories.files import SagaHistories, export_histories
from tests.support.own_graphs import settings_for
from tests.support.plans import PlannedSaga

MESSAGES = {
    "committed": "book:flight book:hotel",
    "rolled-back": "book:bus book:car",
    "refunded": "refund:cruise",
    "earlier": "book:ferry",
    "to-commit": "book:train ask:dinner book:dinner",
    "to-roll-back": "book:tent ask:car book:car",
    "half-undone": "book:boat book:cabin book:bike book:car",
}
"""The first message of each thread. The tests find a thread's saga by the keys of its items."""

BUNDLED = ("committed", "rolled-back")


async def record_histories(histories: Path, scratch: Path) -> None:
    async def save(client: Client, name: str, workflow_ids: list[str]) -> None:
        runs = [run for workflow_id in workflow_ids for run in (await export_histories(client, workflow_id)).runs]
        SagaHistories(saga_id=workflow_ids[0], runs=tuple(runs)).save(histories / f"{name}.json")
        print(f"{name}: {', '.join(run.workflow_type for run in runs)}")  # noqa: T201 - progress

    async with recorder_on_new_servers() as recorder:
        for name, run_to_end in ENDINGS.items():
            await recorder.world.reset()
            await run_to_end(recorder, f"golden-{name}")
            await save(recorder.client, name, [f"golden-{name}"])
        async with (
            Countermand(TOOLS, name=QUEUE, settings=settings_for(recorder.client, scratch)) as sagas,
            Worker(await sagas.client(), task_queue=OWN_QUEUE, workflows=[PlannedSaga]),
        ):
            for name, run in LONG_SAGAS.items():
                await save(await sagas.client(), name, await run(sagas, f"golden-{name}"))


async def record_state(state: Path, bundles: Path, scratch: Path) -> None:
    write_keys(scratch)
    trust(scratch / KEYRING_FILE, load_signer(scratch), 0)
    # A running server would notice the new retention only after some seconds.
    async with temporal_on(scratch / TEMPORAL_FILE) as temporal:
        config = NamespaceConfig()
        config.workflow_execution_retention_ttl.FromTimedelta(CENTURY)
        await temporal.client.workflow_service.update_namespace(
            UpdateNamespaceRequest(namespace=NAMESPACE, config=config)
        )

    async with (
        temporal_on(scratch / TEMPORAL_FILE) as temporal,
        deployed(scratch, temporal.host, record_runs=True) as travel,
    ):
        with _without_stack_traces():
            await _run_sagas(travel)
            await until(lambda: _is_at_rest(temporal.client))
        for name in BUNDLED:
            await _save_bundle(travel, name, bundles / f"{name}.json")
    freeze_state(scratch, state, temporal_pid=temporal.pid)


async def _run_sagas(travel: Deployment) -> None:
    AGENCY.refuses_to_cancel = "cabin"
    for name, text in MESSAGES.items():
        with suppress(SagaRolledBack):
            await travel.agent.ainvoke({"messages": [text]}, thread(name))
    await travel.agent.ainvoke({"messages": ["book:taxi"]}, thread("request", idempotency_key="webhook-1"))

    # The conversation becomes idle at once, so that it has no timer, and a later release has to read its stored state.
    sagas = travel.sagas
    soon = timedelta(milliseconds=100)
    start = SessionInput(
        task_queue=sagas.task_queue, graph=await travel.serve(), options=options_of(sagas.settings), idle_after=soon
    )
    await start_session(await sagas.client(), "chat", start)
    assert await travel.say("chat", "book:tour") == "committed"


async def _save_bundle(travel: Deployment, name: str, file: Path) -> None:
    report = await travel.sagas.areport(travel.agent, thread(name))
    assert report is not None
    with closing(open_checkpoints(travel.sagas.settings)) as store:
        bundle = await make_bundle(await travel.sagas.client(), read_conversation(store, report.id))
    bundle.save(file)


async def _is_at_rest(client: Client) -> bool:
    """Whether no workflow has work, or a timer of less than 50 years. Then the date changes nothing in a test."""
    async for run in client.list_workflows("ExecutionStatus = 'Running'"):
        handle = client.get_workflow_handle(run.id)
        now = (await handle.describe()).raw_description
        if now.pending_activities or now.pending_children or now.HasField("pending_workflow_task"):
            return False

        short_timers: set[str] = set()
        async for event in handle.fetch_history_events():
            # In an event of another type, these attributes are empty.
            timer = event.timer_started_event_attributes
            if timer.timer_id and timer.start_to_fire_timeout.ToTimedelta() < CENTURY / 2:
                short_timers.add(timer.timer_id)
            short_timers.discard(event.timer_fired_event_attributes.timer_id)
            short_timers.discard(event.timer_canceled_event_attributes.timer_id)
        if short_timers:
            return False
    return True


@contextmanager
def _without_stack_traces() -> Generator[None]:
    """A history has the stack trace of each failure, with the paths of this machine."""
    sys.tracebacklimit = 0
    try:
        yield
    finally:
        del sys.tracebacklimit


def record(release: Path) -> None:
    if release.exists():
        sys.exit(f"{release.name} is recorded already, and a release is never recorded again: see CONTRIBUTING.md")

    # A recording that fails halfway leaves nothing in ``releases/``.
    with TemporaryDirectory() as drafts, TemporaryDirectory() as first, TemporaryDirectory() as second:
        draft = Path(drafts)
        (draft / "histories").mkdir()
        (draft / "bundles").mkdir()
        (draft / "interface.txt").write_text("\n".join(sorted(interface())) + "\n", "utf-8")
        asyncio.run(record_state(draft / "state", draft / "bundles", Path(first)))
        asyncio.run(record_histories(draft / "histories", Path(second)))
        (draft / MANIFEST).write_text("\n".join(manifest_of(draft)) + "\n", "utf-8")
        copytree(draft, release)
    print(f'For FROZEN in test_frozen.py: "{release.name}": "{checksum(release / MANIFEST)}"')  # noqa: T201


if __name__ == "__main__":
    # Temporal logs a warning with a traceback for each fault that the sagas meet on purpose.
    logging.disable(logging.WARNING)
    record(Path(sys.argv[1]))

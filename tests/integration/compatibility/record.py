"""Record what this version writes as a new folder in ``releases/``: ``make freeze RELEASE=0.7``."""

import asyncio
import logging
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from shutil import copytree, ignore_patterns
from tempfile import TemporaryDirectory

from temporalio.api.namespace.v1 import NamespaceConfig
from temporalio.api.workflowservice.v1 import UpdateNamespaceRequest
from temporalio.client import Client
from temporalio.worker import Worker

from countermand import Countermand, Settings
from countermand.saga.audit.keys import KEYRING_FILE, load_signer, trust
from tests.integration.compatibility.agency import AGENCY, Agency
from tests.integration.compatibility.deployment import DATABASES, NAMESPACE, TEMPORAL_FILE, new_storage, temporal_on
from tests.integration.compatibility.dumps import freeze_state
from tests.integration.compatibility.endings import ENDINGS, QUEUE, recorder_on_new_servers
from tests.integration.compatibility.frozen import MANIFEST, checksum, manifest_of
from tests.integration.compatibility.interface import interface
from tests.integration.compatibility.long_sagas import LONG_SAGAS, OWN_QUEUE, TOOLS
from tests.integration.compatibility.programs import freeze_programs
from tests.integration.compatibility.recorded_tests import IMPORTS_TESTS, run_recorded_tests
from tests.integration.compatibility.stored_work import leave_work
from tests.integration.compatibility.travel import CENTURY
from tests.support.commands import Commands
from tests.support.histories.files import SagaHistories, export_histories
from tests.support.own_graphs import settings_for
from tests.support.plans import PlannedSaga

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


async def record_state(release: Path, database: str, scratch: Path) -> None:
    AGENCY.become(Agency())
    async with new_storage(scratch, database) as storage:
        trust(scratch / KEYRING_FILE, load_signer(scratch), 0)
        # A running server would notice the new retention only after some seconds.
        async with temporal_on(scratch / TEMPORAL_FILE) as temporal:
            config = NamespaceConfig()
            config.workflow_execution_retention_ttl.FromTimedelta(CENTURY)
            await temporal.client.workflow_service.update_namespace(
                UpdateNamespaceRequest(namespace=NAMESPACE, config=config)
            )

        async with temporal_on(scratch / TEMPORAL_FILE) as temporal:
            settings = storage.settings(temporal_host=temporal.host, record_runs=True, drain_seconds=0)
            with _without_stack_traces():
                await leave_work(settings)
            # A bundle does not depend on the database.
            if database == "sqlite":
                await _record_tests(settings, release / "bundles")
        freeze_state(storage, release / database)


async def _record_tests(settings: Settings, bundles: Path) -> None:
    """Make tests of two threads as a user does. Their first run adds the provider's changes to the bundles."""
    app = "tests.integration.compatibility.travel_app"
    commands = Commands(settings.state_folder, settings.environment | IMPORTS_TESTS, cold=True)
    with TemporaryDirectory() as scratch:
        for name in BUNDLED:
            options = ["--graph", f"{app}:agent", "--state", f"{app}:bookings", "-o", f"{scratch}/{name}.py"]
            recorded = await commands.run("replay", "record", name, *options)
            assert recorded.code == 0, recorded
        await asyncio.to_thread(run_recorded_tests, Path(scratch))
        copytree(scratch, bundles, ignore=ignore_patterns(".*", "__pycache__"))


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
        sys.exit(f"{release.name} is recorded already, and a release is never recorded again")

    # A recording that fails halfway leaves nothing in ``releases/``.
    with TemporaryDirectory() as drafts:
        draft = Path(drafts)
        (draft / "histories").mkdir()
        (draft / "interface.txt").write_text("\n".join(sorted(interface())) + "\n", "utf-8")
        freeze_programs(draft / "programs")
        for database in DATABASES:
            with TemporaryDirectory() as scratch:
                asyncio.run(record_state(draft, database, Path(scratch)))
        with TemporaryDirectory() as scratch:
            asyncio.run(record_histories(draft / "histories", Path(scratch)))
        (draft / MANIFEST).write_text("\n".join(manifest_of(draft)) + "\n", "utf-8")
        copytree(draft, release)
    print(f'For FROZEN in test_frozen.py: "{release.name}": "{checksum(release / MANIFEST)}"')  # noqa: T201


if __name__ == "__main__":
    # Temporal logs a warning with a traceback for each fault that the sagas meet on purpose.
    logging.disable(logging.WARNING)
    record(Path(sys.argv[1]))

"""``countermand setup``: one-time preparation of a Temporal namespace."""

import os

from temporalio.client import Client
from temporalio.service import RPCError

from countermand._private_files import make_private_folder
from countermand.cli.terminal.console import USAGE, CommandError, Json, print_json, stderr, stdout
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.saga.audit.keys import KEY_VARIABLE, KEYRING_FILE, load_signer, trust
from countermand.saga.model.types import Frozen, SagaOptions
from countermand.saga.recovery.janitor_schedule import SWEEP_EVERY, schedule_janitor
from countermand.saga.recovery.namespace import RETENTION_AT_LEAST, register_search_attributes, retention
from countermand.settings import Settings


class SetupResult(Frozen):
    """The namespace after setup; ``registered`` is false if the search attributes already existed."""

    namespace: str
    retention_days: float
    registered: bool
    sweep_every_s: float
    warnings: tuple[str, ...]


async def setup(*, json_output: Json = False) -> int:
    """Prepare the namespace; returns the exit code."""
    settings = Settings()
    if settings.embedded:
        raise CommandError(
            "embedded servers need no setup: set COUNTERMAND_TEMPORAL_HOST to your Temporal server", USAGE
        )
    async with use_servers(settings) as endpoints:
        ready = await _prepare(await connect(endpoints, settings=settings), endpoints.task_queue)
    keyring = settings.state_folder / KEYRING_FILE
    if os.environ.get(KEY_VARIABLE) and not keyring.exists():
        # The page has no signing key, and needs its public half to read records. 'audit trust' adds later keys.
        make_private_folder(settings.state_folder)
        trust(keyring, load_signer(settings.state_folder), 0)
    if json_output:
        print_json(ready.model_dump(mode="json"))
        return 0
    attribute = "registered" if ready.registered else "already registered"
    stdout().print(
        f"Namespace {ready.namespace}: search attributes {attribute}, histories are kept for "
        f"{ready.retention_days:g} days, the janitor sweeps every {ready.sweep_every_s:g} s."
    )
    for warning in ready.warnings:
        stderr().print(f"warning: {warning}", style="yellow")
    return 0


async def _prepare(client: Client, task_queue: str) -> SetupResult:
    try:
        kept = await retention(client)
        registered = await register_search_attributes(client)
        await schedule_janitor(client, SagaOptions(), task_queue=task_queue)
    except RPCError as error:
        raise CommandError(f"Temporal rejected the setup ({error.status.name.lower()}): {error.message}") from error
    short = (
        f"histories are kept for {kept.days} days, after which a lost saga can't be recovered: "
        f"set the retention to at least {RETENTION_AT_LEAST.days} days"
    )
    return SetupResult(
        namespace=client.namespace,
        retention_days=kept.total_seconds() / 86_400,
        registered=registered,
        sweep_every_s=SWEEP_EVERY.total_seconds(),
        warnings=(short,) if kept < RETENTION_AT_LEAST else (),
    )

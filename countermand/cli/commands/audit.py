"""``countermand audit``: verify, show and export the audit log; manage its salts and keys.

A signed receipt lists a saga's audit entries, and is a leaf of the log's Merkle tree. Workers also publish each signed
tree head to a file outside the database, which reveals a truncated log. Entries store arguments and results only as
salted digests.
"""

import sys
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter
from pydantic import JsonValue

from countermand.agents.chat.turn_outcome import TurnOutcome, turn_outcome_of
from countermand.cli.options.sagas import SagaId, reading_client
from countermand.cli.terminal import interruption
from countermand.cli.terminal.console import (
    ERROR,
    Json,
    as_usage_error,
    print_json,
    print_result,
    stdout,
)
from countermand.runtime.databases import log_location, salts_location
from countermand.runtime.embedded.endpoints import supervisor_pid
from countermand.saga.audit.database import read_log
from countermand.saga.audit.entries import AuditEntry, CloseEntry, DecisionEntry, OutcomeEntry, StepEntry, UndoEntry
from countermand.saga.audit.export import export as export_log
from countermand.saga.audit.export import prove as prove_saga
from countermand.saga.audit.keys import KEYRING_FILE, load_signer, read_keyring
from countermand.saga.audit.keys import trust as trust_key
from countermand.saga.audit.log import HEADS_FILE, SaltStore, read_heads
from countermand.saga.audit.receipt_checks import VerificationReport, read_leaf
from countermand.saga.audit.verify import reconcile
from countermand.saga.audit.verify import verify as verify_log
from countermand.saga.model.errors import AuditError, TemporalUnreachable
from countermand.saga.model.reports import NOTHING_LEFT, SagaState
from countermand.saga.model.types import CallOutcome, EffectKind, JsonObject
from countermand.saga.recovery.saga_reader import final_states
from countermand.settings import Settings, database_location

audit = App(name="audit")

LogLocation = Annotated[
    str | None, Parameter(name="--log", help="SQLite file or database URL. Default: the log that workers write.")
]
KeysLocation = Annotated[Path | None, Parameter(name="--keys", help="File with the public keys that you trust.")]


@audit.command
def verify(
    *,
    log: LogLocation = None,
    head: Annotated[
        Path | None, Parameter(name="--head", help="File with published heads, needed to detect a truncated log.")
    ] = None,
    keys: KeysLocation = None,
    against_temporal: Annotated[
        bool | None,
        Parameter(
            negative="--no-against-temporal",
            help="Report sagas that Temporal has and the log lacks. Default: if it runs, unless --log is given.",
        ),
    ] = None,
    as_json: Json = False,
) -> int:
    """Verify the whole log, and show all findings. It needs no server.

    Example: countermand audit verify --log audit.db --head audit-heads.jsonl --keys audit-keys.json
    """
    if against_temporal is None:
        # Don't start embedded servers just for this, and don't compare Temporal with a log from elsewhere.
        settings = Settings()
        # Embedded servers are running if their supervisor process is.
        has_temporal = not settings.embedded or supervisor_pid(settings.state_folder) is not None
        against_temporal = has_temporal and log is None
    known = interruption.run(_known_to_temporal()) if against_temporal else ()
    checked = check(log, heads=head, keys=keys, temporal=known)
    _print_verification(checked, as_json=as_json)
    return 0 if checked.ok else ERROR


@audit.command
def show(saga: SagaId, /, *, log: LogLocation = None, as_json: Json = False) -> int:
    """Show a saga's receipts and entries without verifying them.

    To check that they are authentic, use 'countermand audit verify'.

    Example: countermand audit show chat-1a2b3c4d/t1
    """
    with read_log(_log(log)) as reader:
        leaves = reader.leaves_of(saga)
    if not leaves:
        raise AuditError(f"saga {saga!r} is not in the audit log: 'countermand audit export' lists all sagas")
    for leaf in leaves:
        receipt, entries = read_leaf(leaf)
        if as_json:
            print_json({"leaf": leaf.number, "receipt": receipt, "entries": entries, "ending": _outcome(entries)})
        else:
            stdout().print(f"Receipt {receipt.n}, leaf {leaf.number}, {receipt.time:%Y-%m-%d %H:%M:%S}, {receipt.key}")
            for entry in entries:
                stdout().print(_format_entry(entry), soft_wrap=True)
            if outcome := _outcome(entries):
                stdout().print(f"outcome: {outcome}")
    return 0


@audit.command
def export(
    *,
    tenant: Annotated[str | None, Parameter(help="Only this tenant's receipts.")] = None,
    log: LogLocation = None,
) -> int:
    """Export the log as JSON Lines. Its first line counts the receipts that are left out.

    examples/verify_audit.py verifies an export without Countermand.

    Example: countermand audit export > audit.jsonl
    """
    with read_log(_log(log)) as reader:
        sys.stdout.writelines(line + "\n" for line in export_log(reader, tenant))
    return 0


@audit.command
def prove(saga: SagaId, /, *, log: LogLocation = None) -> int:
    """Export one saga's receipts with their proofs, without revealing other sagas.

    Example: countermand audit prove chat-1a2b3c4d/t1 > proof.jsonl
    """
    with read_log(_log(log)) as reader:
        sys.stdout.writelines(line + "\n" for line in prove_saga(reader, saga))
    return 0


@audit.command
def forget(
    saga: SagaId,
    /,
    *,
    salts: Annotated[
        str | None,
        Parameter(name="--salts", help="SQLite file or database URL of the salts. Default: those of the workers."),
    ] = None,
    as_json: Json = False,
) -> int:
    """Delete a saga's salt, so that its digests can't be linked to data any more. The log still verifies.

    Example: countermand audit forget chat-1a2b3c4d/t1
    """
    location = _checked("--salts", salts) if salts else salts_location(Settings())
    with closing(SaltStore(location, create=False)) as store:
        if not store.forget(saga):
            raise AuditError(f"saga {saga!r} has no salt: it was already forgotten, or never logged")
    print_result({"forgotten": saga}, f"Forgotten: {saga}", as_json=as_json)
    return 0


@audit.command
def trust(
    *,
    log: LogLocation = None,
    keys: KeysLocation = None,
    since: Annotated[int | None, Parameter(help="The first leaf that the key signs. Default: the next one.")] = None,
    as_json: Json = False,
) -> int:
    """Trust the current signing key for all new leaves, and the previous key only for older ones.

    To rotate keys: stop the workers, install the new key (COUNTERMAND_AUDIT_KEY or audit.key), run this command, and
    start the workers.

    Example: countermand audit trust
    """
    folder = Settings().state_folder
    signer = load_signer(folder)
    with read_log(_log(log)) as reader:
        head = reader.head()
    next_leaf = head.size if head else 0
    first = next_leaf if since is None else since
    trust_key(keys or folder / KEYRING_FILE, signer, first)
    print_result({"trusted": signer.key_id, "since": first}, f"Trusted: {signer.key_id}", as_json=as_json)
    return 0


def check(
    log: str | None, *, heads: Path | None, keys: Path | None, temporal: Iterable[tuple[str, SagaState]] = ()
) -> VerificationReport:
    """Verify a log, and compare it with the closed sagas that Temporal knows.

    Without ``log``, this checks the workers' log, by default against the heads that they publish in the state folder.
    """
    folder = Settings().state_folder
    default_heads = folder / HEADS_FILE
    heads_are_missing = False
    if heads is None and log is None:
        if default_heads.exists():
            heads = default_heads
        else:
            heads_are_missing = True

    keyring = read_keyring(keys or folder / KEYRING_FILE)
    # Read the heads before the log: a writer appends before it publishes, so the log can't be behind these heads.
    published = read_heads(heads) if heads else ()
    with read_log(_log(log)) as reader:
        checked = verify_log(reader, keyring, published)

    warnings = checked.warnings
    if heads_are_missing and checked.size:
        # Without the heads, a log whose end was cut off would pass. An empty log has rightly published none yet.
        warnings = (f"{default_heads} is missing, although the log has published heads to it", *warnings)
    findings = (*checked.findings, *reconcile(checked.closed, temporal))
    return checked.model_copy(update={"findings": findings, "warnings": warnings})


async def _known_to_temporal() -> list[tuple[str, SagaState]]:
    try:
        async with reading_client() as (client, _):
            return await final_states(client)
    except TemporalUnreachable as error:
        raise TemporalUnreachable(f"{error}; or verify only the log, with --no-against-temporal") from error


def _log(location: str | None) -> str | Path:
    return _checked("--log", location) if location else log_location(Settings())


def _checked(option: str, location: str) -> str:
    with as_usage_error(ValueError, option):
        return database_location(location)


def _print_verification(checked: VerificationReport, *, as_json: bool) -> None:
    if as_json:
        findings: list[JsonValue] = [
            {**finding.model_dump(mode="json", exclude_none=True), "location": finding.location}
            for finding in checked.findings
        ]
        summary: JsonObject = checked.model_dump(mode="json", exclude={"closed", "findings"})
        print_json({"ok": checked.ok, **summary, "findings": findings})
        return
    console = stdout()
    for finding in checked.findings:
        console.print(f"{finding.kind}: {finding.location}: {finding.message}", style="red", soft_wrap=True)
    for warning in checked.warnings:
        console.print(f"Warning: {warning}.", style="yellow", soft_wrap=True)
    for key in checked.development_keys:
        console.print(f"Signed by {key}: a development key, which proves nothing to others.", style="yellow")
    verdict = "Verified" if checked.ok else f"{len(checked.findings)} findings"
    console.print(f"{verdict}: {checked.receipts} receipts, root {checked.root}", soft_wrap=True)


def _outcome(entries: Iterable[AuditEntry]) -> TurnOutcome | None:
    """A saga's outcome, derived from all its entries; None if they do not include its close."""
    writes: set[int] = set()
    in_effect: set[int] = set()
    has_agent = False
    for entry in entries:
        match entry:
            case DecisionEntry():
                has_agent = True
            case StepEntry() if entry.effect is not EffectKind.READ:
                writes.add(entry.step_no)
            case OutcomeEntry() if entry.outcome is not CallOutcome.REFUSED and not entry.repeated:
                # A call with an unknown outcome counts too. A repeated one was not made: it got an earlier result.
                in_effect.add(entry.step_no)
            case UndoEntry() if entry.compensation in NOTHING_LEFT:
                in_effect.discard(entry.step_no)
            case CloseEntry():
                # The outcome "no effect" exists only for a turn, which we recognize by an agent's decision. Any other
                # saga, such as a workflow's, is called committed even if it has changed nothing.
                no_write_remains = writes.isdisjoint(in_effect)
                return turn_outcome_of(entry.state, no_effect=has_agent and no_write_remains)
            case _:
                pass
    return None


def _format_entry(entry: AuditEntry) -> str:
    fields = entry.model_dump(mode="json", exclude={"seq", "time", "actor", "kind"}, exclude_none=True)
    details = " ".join(f"{name}={value}" for name, value in fields.items())
    return f"{entry.seq:3} {entry.time:%H:%M:%S} {entry.actor} {entry.kind} {details}"

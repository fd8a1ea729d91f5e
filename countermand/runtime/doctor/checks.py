"""The checks of ``countermand doctor``. Each judges facts that ``facts.py`` has collected, and says what to fix.

A check does no I/O, so a test can give it any installation as data. For example, a retention of one day results in a
warning, with the command that raises it.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from difflib import get_close_matches
from enum import StrEnum

from countermand.runtime.doctor.facts import VARIABLES, InstallationFacts, TemporalFacts
from countermand.runtime.embedded.programs import OLDEST_REDIS, OLDEST_TEMPORAL
from countermand.runtime.worker_versioning import TaskQueueBuilds
from countermand.saga.model.errors import DECLARE_RESTORE
from countermand.saga.model.exception_formatting import counted
from countermand.saga.model.ids import queue_of_batches
from countermand.saga.model.types import FrozenModel
from countermand.saga.recovery.namespace import RETENTION_AT_LEAST
from countermand.saga.storage.envelope import NO_KEY
from countermand.settings import PREFIX

MAX_CLOCK_DIFFERENCE = timedelta(seconds=30)
"""The tolerated clock skew. The janitor finds recently closed sagas by this machine's clock, with a minute's margin."""

LEAST_FREE_BYTES = 2**30


class DoctorStatus(StrEnum):
    """The result of a check. Sagas run despite a warning."""

    OK = "ok"
    WARNING = "warning"
    ERROR = "error"


class DoctorFinding(FrozenModel):
    """What a check found, and how to fix it."""

    check: str
    status: DoctorStatus
    found: str
    fix: str = ""


def diagnose(facts: InstallationFacts) -> tuple[DoctorFinding, ...]:
    """Run all checks. If a server can't be reached, one finding says so, and its other checks are skipped."""
    findings: list[DoctorFinding] = []
    for check in _CHECKS:
        findings += check(facts)
    return tuple(findings)


def _ok(check: str, observed: str) -> DoctorFinding:
    return DoctorFinding(check=check, status=DoctorStatus.OK, found=observed)


def _warning(check: str, observed: str, fix: str) -> DoctorFinding:
    return DoctorFinding(check=check, status=DoctorStatus.WARNING, found=observed, fix=fix)


def _error(check: str, observed: str, fix: str) -> DoctorFinding:
    return DoctorFinding(check=check, status=DoctorStatus.ERROR, found=observed, fix=fix)


def from_message(check: str, message: str) -> DoctorFinding:
    """Turn an error message of the form ``problem: fix`` into an error finding."""
    observed, _, fix = message.partition(": ")
    return _error(check, observed, fix)


def _settings(facts: InstallationFacts) -> Iterator[DoctorFinding]:
    """Warn of misspelled variables. An invalid value would have stopped the command before its checks."""
    # Compare without the prefix, which would make all names look alike.
    names = [known.removeprefix(PREFIX) for known in VARIABLES]
    for name in facts.unknown_variables:
        similar = get_close_matches(name.removeprefix(PREFIX), names, n=1)
        fix = f"did you mean {PREFIX}{similar[0]}?" if similar else "docs/reference/settings.md lists all variables"
        yield _warning("settings", f"{name} has no effect", fix)
    if not facts.unknown_variables:
        yield _ok("settings", "all are valid")


def _programs(facts: InstallationFacts) -> Iterator[DoctorFinding]:
    for program in facts.programs:
        yield _ok("program", str(program))


def _temporal(facts: InstallationFacts) -> Iterator[DoctorFinding]:
    """Check Temporal's version, and then everything that needs a connection to it."""
    temporal = facts.temporal
    if isinstance(temporal, str):
        yield from_message("temporal", temporal)
        return

    observed = f"server {temporal.version} at {temporal.host}, namespace {temporal.namespace}"
    if _is_older(temporal.version, OLDEST_TEMPORAL):
        yield _error("temporal", observed, _upgrade_advice(OLDEST_TEMPORAL))
    else:
        yield _ok("temporal", observed)

    for check in (_tls, _search_attribute, _retention, _workers, _janitor, _clock, _stuck, _rollbacks):
        yield check(temporal)
    # This is None if a problem that another check reports has kept the steps from being read.
    if temporal.stranded is not None:
        yield _stranded(temporal.stranded)
    # This is None without worker versioning.
    if temporal.builds is not None:
        yield from _builds(temporal.builds)


def _tls(temporal: TemporalFacts) -> DoctorFinding:
    is_local = temporal.host.startswith(("localhost:", "127.", "[::1]"))
    if temporal.tls or is_local:
        return _ok("tls", "the connection to Temporal is encrypted or local")
    fix = "set TEMPORAL_TLS=true, or use a profile with TLS (docs/reference/settings.md)"
    return _warning("tls", f"the connection to {temporal.host} is not encrypted", fix)


def _search_attribute(temporal: TemporalFacts) -> DoctorFinding:
    if not temporal.missing_attributes:
        return _ok("search attribute", "all are registered")
    return _error(
        "search attribute",
        f"the namespace lacks {', '.join(temporal.missing_attributes)}, so no saga can run",
        "run 'countermand admin setup'; on a managed Temporal, first create them with the type Keyword",
    )


def _retention(temporal: TemporalFacts) -> DoctorFinding:
    observed = f"histories are kept for {temporal.retention / timedelta(days=1):g} days"
    if temporal.retention >= RETENTION_AT_LEAST:
        return _ok("retention", observed)
    fix = f"temporal operator namespace update --retention {RETENTION_AT_LEAST.days}d -n {temporal.namespace}"
    return _warning("retention", f"{observed}, after which a lost saga can't be recovered", fix)


def _workers(temporal: TemporalFacts) -> DoctorFinding:
    if not temporal.unserved_queues:
        return _ok("workers", "every task queue has one")
    observed = f"none serves {', '.join(temporal.unserved_queues)}"
    batch_prefix = queue_of_batches(temporal.task_queue)
    if all(queue.startswith(batch_prefix) for queue in temporal.unserved_queues):
        # Chats still work, and an installation that runs no batches needs no worker for them.
        return _warning("workers", f"{observed}, so batches wait", "start 'countermand worker --queues batches'")
    return _error("workers", observed, "start 'countermand worker' with the same settings")


def _janitor(temporal: TemporalFacts) -> DoctorFinding:
    health = temporal.janitor
    # A janitor without a last sweep always has a problem too; the second test is for the type checker.
    if health.problem or health.last_sweep is None:
        return from_message("janitor", health.problem)
    return _ok("janitor", f"it last swept at {health.last_sweep.isoformat(timespec='seconds')}")


def _clock(temporal: TemporalFacts) -> DoctorFinding:
    seconds = temporal.clock_ahead.total_seconds()
    if abs(temporal.clock_ahead) <= MAX_CLOCK_DIFFERENCE:
        return _ok("clock", "it agrees with Temporal's")
    direction = "ahead of" if seconds > 0 else "behind"
    observed = f"this machine's is {abs(seconds):.0f} s {direction} Temporal's"
    return _error("clock", f"{observed}, so the janitor may miss lost sagas", "synchronize all machines with NTP")


def _stuck(temporal: TemporalFacts) -> DoctorFinding:
    if not temporal.stuck:
        return _ok("sagas", "none is stuck")
    observed = f"without progress: {counted(len(temporal.stuck), 'workflow')}, such as {temporal.stuck[0]}"
    return _error("sagas", observed, "'countermand saga recover --status' lists all")


def _stranded(steps: Sequence[str]) -> DoctorFinding:
    """Report the recorded steps that this release could not undo, for example because their tool was removed."""
    if not steps:
        return _ok("release", "this code can undo the open and the newest sagas")
    observed = f"this code can't undo {counted(len(steps), 'step')}, such as {steps[0]}"
    advice = (
        "import the tool in the module that the worker and COUNTERMAND_APP name; if it was removed or renamed, "
        "keep it or declare formerly=; 'countermand upgrade check' lists all"
    )
    return _error("release", observed, advice)


def _rollbacks(temporal: TemporalFacts) -> DoctorFinding:
    """Report the most serious state that any unfinished rollback is in."""
    backlog = temporal.backlog
    if backlog.needs_attention:
        observed = f"steps are in doubt or could not be undone in {counted(backlog.needs_attention, 'saga')}"
        return _error("rollbacks", observed, "'countermand saga list --state needs_attention' lists them")
    if backlog.slow_rollbacks:
        observed = f"an undo has been retried for over 5 minutes in {counted(backlog.slow_rollbacks, 'saga')}"
        return _warning("rollbacks", observed, "'countermand saga list --state compensating' lists them")
    if backlog.rolling_back:
        return _ok("rollbacks", f"under way in {counted(backlog.rolling_back, 'saga')}; none is slow")
    return _ok("rollbacks", "all have finished")


def _builds(builds: TaskQueueBuilds) -> Iterator[DoctorFinding]:
    """Report each build whose sagas wait for a worker."""
    if builds.is_current_served:
        yield _ok("builds", f"new sagas run on build {builds.current}")
    else:
        observed = f"new sagas wait for build {builds.current}, which has no worker"
        yield _error("builds", observed, "start one, or activate a build that has one: see docs/guides/upgrades.md")
    for build_id, count in builds.abandoned.items():
        observed = f"build {build_id} has no worker for {counted(count, 'running workflow')}"
        yield _error("builds", observed, "start one, or move them to the current build: see docs/guides/upgrades.md")


def _redis(facts: InstallationFacts) -> Iterator[DoctorFinding]:
    """Check the cache. An unreachable Redis is only a warning, because sagas and conversations don't depend on it.

    Without Redis, turns are slower, answers are not streamed, and rate limits apply to each process alone.
    """
    redis = facts.redis
    if isinstance(redis, str):
        observed = f"{redis}, so turns are slower, and answers are not streamed"
        yield _warning("redis", observed, "start it, or set COUNTERMAND_REDIS_URL")
        return
    observed = f"server {redis.version} at {redis.url}"
    if _is_older(redis.version, OLDEST_REDIS):
        yield _error("redis", observed, _upgrade_advice(OLDEST_REDIS))
    elif redis.memory_limit and redis.policy == "noeviction":
        fix = "set its maxmemory-policy to allkeys-lru: the cache can always be rebuilt"
        yield _warning("redis", f"{observed} rejects writes when its memory is full", fix)
    else:
        yield _ok("redis", observed)


def _providers(facts: InstallationFacts) -> Iterator[DoctorFinding]:
    """Check the simulated providers, if the loaded tools have any."""
    problem = facts.simulator_problem
    if problem is None:
        return
    if problem:
        yield _error("providers", problem, "start 'countermand world serve', or set its COUNTERMAND_WORLD_URL")
    else:
        yield _ok("providers", "the simulated providers respond")


def _keys(facts: InstallationFacts) -> Iterator[DoctorFinding]:
    for path in facts.readable_keys:
        yield _error("keys", f"other users can read {path}", f"chmod 600 '{path}'")
    if not facts.readable_keys:
        yield _ok("keys", "only you can read the key files")


def _encryption(facts: InstallationFacts) -> Iterator[DoctorFinding]:
    """Check that this machine has the same payload key as the installation.

    The janitor's schedule serves as the sample: every installation has one, and its argument is an encrypted payload.
    """
    janitor_key = facts.temporal.janitor_key if isinstance(facts.temporal, TemporalFacts) else ""
    if janitor_key and janitor_key not in facts.payload_keys:
        observed = f"the janitor's schedule is encrypted with key {janitor_key}, which is not set here"
        yield _error("encryption", observed, "set COUNTERMAND_PAYLOAD_KEY to the keys of the workers")
    elif janitor_key and janitor_key != facts.payload_keys[0]:
        observed = f"the janitor's schedule is encrypted with the old key {janitor_key}"
        yield _warning("encryption", observed, "run 'countermand admin rekey' before you remove that key")
    elif facts.payload_keys:
        yield _ok("encryption", f"payloads are encrypted with key {facts.payload_keys[0]}")
    elif not facts.embedded:
        # Embedded servers create a key when they start.
        observed = "Temporal and Redis store messages, arguments and results in plain text"
        yield _warning(
            "encryption", observed, "set COUNTERMAND_PAYLOAD_KEY for all processes (docs/concepts/security.md)"
        )


def _old_keys(facts: InstallationFacts) -> Iterator[DoctorFinding]:
    """Say whether the keys after the first can be removed, and report a key that was removed too early."""
    temporal = facts.temporal
    if isinstance(temporal, str) or temporal.key_use is None or not facts.payload_keys:
        return
    use = temporal.key_use

    # ``values`` counts the stored values by the id of their key. ``NO_KEY`` stands for those in plain text.
    missing_keys = use.values.keys() - {NO_KEY, *facts.payload_keys}
    if missing_keys:
        missing = min(missing_keys)
        unreadable = counted(use.values[missing], "stored value")
        observed = f"the key {missing}, which is not set here, has encrypted {unreadable}"
        yield _error("old keys", observed, "add it to COUNTERMAND_PAYLOAD_KEY, and run 'countermand admin rekey'")
        return

    current, *older = facts.payload_keys
    old_values = sum(values for key_id, values in use.values.items() if key_id != current)
    if not older and not old_values:
        return

    # If there is no older key, the old values are in plain text, and what must be kept is the setting that allows them.
    old = ", ".join(older) or "COUNTERMAND_ACCEPT_PLAIN_PAYLOADS"
    has_run_rekey = use.rotated is not None
    if old_values or not has_run_rekey:
        fix = f"once every process has {current} as its first key, run 'countermand admin rekey'"
        yield _warning("old keys", f"keep {old}: not everything has been encrypted with {current} yet", fix)
    elif use.running:
        observed = f"keep {old}: it may be needed by workflows that still run, such as {use.running[0]}"
        yield _warning("old keys", observed, "let them end, and then wait for Temporal's retention")
    elif use.last_closed is not None:
        until = (use.last_closed + temporal.retention).isoformat(timespec="minutes")
        yield _warning("old keys", f"keep {old}: histories may need it until {until}", "run this command again then")
    else:
        yield _ok("old keys", f"nothing needs {old} any more: remove it")


def _audit(facts: InstallationFacts) -> Iterator[DoctorFinding]:
    """Check that this machine could write the audit log, and that no worker's appends are failing."""
    waiting = facts.temporal.backlog.audit_appends if isinstance(facts.temporal, TemporalFacts) else 0
    if facts.audit_problem:
        yield from_message("audit log", facts.audit_problem)
    elif waiting:
        observed = f"the entries of {counted(waiting, 'saga')} could not be appended yet"
        yield _error("audit log", observed, "the worker's log and 'countermand saga recover --status' say why")
    else:
        yield _ok("audit log", "a worker on this machine can write it")


def _restore(facts: InstallationFacts) -> Iterator[DoctorFinding]:
    """Report signs that the audit log, or Temporal, was restored from a backup without that being declared."""
    if facts.lost_heads:
        # A head is the log's signed root and size. Each is published outside the database, so it survives a restore.
        observed = f"the audit log lacks {counted(facts.lost_heads, 'head')} that it has published"
        yield _error("restore", observed, f"{DECLARE_RESTORE}; 'countermand audit verify' shows where it differs")

    behind = facts.temporal.behind_records if isinstance(facts.temporal, TemporalFacts) else ()
    if behind:
        observed = f"open in Temporal, but closed in the record: {counted(len(behind), 'saga')}, such as {behind[0]}"
        yield _error("restore", observed, DECLARE_RESTORE)


def _disk(facts: InstallationFacts) -> Iterator[DoctorFinding]:
    observed = f"{facts.free_bytes / 2**30:.1f} GiB are free in {facts.state_folder}"
    if facts.free_bytes >= LEAST_FREE_BYTES:
        yield _ok("disk", observed)
    else:
        yield _warning("disk", observed, "free some space, or set COUNTERMAND_STATE_FOLDER to another disk")


_CHECKS: tuple[Callable[[InstallationFacts], Iterator[DoctorFinding]], ...] = (
    _settings,
    _programs,
    _temporal,
    _redis,
    _providers,
    _encryption,
    _old_keys,
    _keys,
    _audit,
    _restore,
    _disk,
)


def _is_older(version: str, oldest: tuple[int, int]) -> bool:
    """Return True if ``version`` is older than ``oldest``. A version that is not numeric counts as new enough."""
    numbers = re.match(r"(\d+)\.(\d+)", version)
    if numbers is None:
        return False
    return (int(numbers[1]), int(numbers[2])) < oldest


def _upgrade_advice(oldest: tuple[int, int]) -> str:
    return f"upgrade it to {oldest[0]}.{oldest[1]} or newer"

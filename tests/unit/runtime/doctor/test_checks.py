"""One good installation, and the broken ones: each has exactly one finding, which says how to fix it."""

from datetime import UTC, datetime, timedelta

import pytest

from countermand.runtime.doctor.checks import DoctorStatus, diagnose
from countermand.runtime.doctor.facts import InstallationFacts, RedisFacts, TemporalFacts
from countermand.runtime.key_rotation import KeyUsage
from countermand.runtime.worker_versioning import TaskQueueBuilds
from countermand.saga.recovery.janitor import JanitorHealth
from countermand.saga.recovery.stuck import SagaBacklog

TEMPORAL = TemporalFacts(
    host="temporal.example:7233",
    namespace="production",
    task_queue="sagas",
    tls=True,
    version="1.29.1",
    retention=timedelta(days=7),
    missing_attributes=(),
    janitor=JanitorHealth(last_sweep=datetime(2026, 1, 1, tzinfo=UTC)),
)
NEW_YEAR = datetime(2026, 1, 1, tzinfo=UTC)
REDIS = RedisFacts(url="rediss://redis.example/0", version="8.0.1", memory_limit=2**28, policy="allkeys-lru")
GOOD = InstallationFacts(
    embedded=False,
    temporal=TEMPORAL,
    redis=REDIS,
    state_folder="/var/lib/countermand",
    free_bytes=2**34,
    payload_keys=("new", "old"),
)


def temporal(**changed: object) -> dict[str, object]:
    return {"temporal": TEMPORAL.model_copy(update=changed)}


def key_use(**use: object) -> dict[str, object]:
    return temporal(key_use=KeyUsage.model_validate(use))


def redis(**changed: object) -> dict[str, object]:
    return {"redis": REDIS.model_copy(update=changed)}


def test_a_good_installation_has_no_problem() -> None:
    findings = diagnose(GOOD)

    assert {finding.status for finding in findings} == {DoctorStatus.OK}
    assert len(findings) == 15


@pytest.mark.parametrize(
    ("broken", "status", "found", "fix"),
    [
        ({"temporal": "Temporal does not respond at t:1: start it"}, "error", "does not respond at t:1", "start it"),
        (temporal(version="1.24.2"), "error", "server 1.24.2 at", "upgrade it to 1.28"),
        (temporal(tls=False), "warning", "is not encrypted", "TEMPORAL_TLS=true"),
        (
            temporal(missing_attributes=("SagaUser",)),
            "error",
            "the namespace lacks SagaUser",
            "countermand admin setup",
        ),
        (temporal(retention=timedelta(days=1)), "warning", "kept for 1 days", "--retention 7d -n production"),
        (temporal(unserved_queues=("sagas", "sagas-models")), "error", "none serves sagas, sagas-models", "worker'"),
        (temporal(unserved_queues=("sagas-batch",)), "warning", "so batches wait", "worker --queues batches"),
        (temporal(janitor=JanitorHealth(problem="it is paused: unpause it")), "error", "it is paused", "unpause it"),
        (temporal(clock_ahead=timedelta(seconds=90)), "error", "90 s ahead of Temporal's", "NTP"),
        (temporal(clock_ahead=timedelta(seconds=-31)), "error", "31 s behind Temporal's", "NTP"),
        (temporal(stuck=("a/t1: it fails",)), "error", "without progress: 1 workflow, such as a/t1", "--status"),
        (
            temporal(builds=TaskQueueBuilds(current="2", is_current_served=False)),
            "error",
            "wait for build 2",
            "activate",
        ),
        (
            temporal(builds=TaskQueueBuilds(current="2", abandoned={"1": 3})),
            "error",
            "1 has no worker for 3",
            "move them to the current build",
        ),
        ({"redis": "redis://r can't be used"}, "warning", "redis://r can't be used", "COUNTERMAND_REDIS_URL"),
        (redis(version="6.0.16"), "error", "server 6.0.16 at", "upgrade it to 6.2"),
        (redis(policy="noeviction"), "warning", "rejects writes when its memory is full", "allkeys-lru"),
        (temporal(janitor_key="old"), "warning", "the old key old", "countermand admin rekey"),
        (temporal(janitor_key="other"), "error", "key other, which is not set here", "COUNTERMAND_PAYLOAD_KEY"),
        (temporal(stranded=("a step 1, book: unknown tool",)), "error", "undo 1 step, such as a step 1", "formerly="),
        (key_use(values={"gone": 2}), "error", "gone, which is not set here, has encrypted 2", "add it"),
        (key_use(values={"new": 2}), "warning", "keep old: not everything", "countermand admin rekey"),
        (key_use(values={"old": 2}, rotated=NEW_YEAR), "warning", "keep old: not everything", "admin rekey"),
        (key_use(values={}, rotated=NEW_YEAR, running=("a",)), "warning", "still run, such as a", "let them end"),
        (key_use(values={}, rotated=NEW_YEAR, last_closed=NEW_YEAR), "warning", "until 2026-01-08", "again then"),
        ({"payload_keys": ()}, "warning", "in plain text", "COUNTERMAND_PAYLOAD_KEY"),
        ({"readable_keys": ("/k",)}, "error", "other users can read /k", "chmod 600 '/k'"),
        ({"audit_problem": "no audit key: set it"}, "error", "no audit key", "set it"),
        ({"free_bytes": 2**28}, "warning", "0.2 GiB are free", "free some space"),
        ({"unknown_variables": ("COUNTERMAND_NAMESPAC",)}, "warning", "has no effect", "mean COUNTERMAND_NAMESPACE?"),
        ({"unknown_variables": ("COUNTERMAND_Q",)}, "warning", "has no effect", "docs/reference/settings.md"),
    ],
)
def test_a_broken_installation_has_one_finding_with_the_fix(
    broken: dict[str, object], status: str, found: str, fix: str
) -> None:
    (finding,) = [one for one in diagnose(GOOD.model_copy(update=broken)) if one.status is not DoctorStatus.OK]

    assert finding.status == status
    assert found in finding.found
    assert fix in finding.fix


def test_an_old_key_can_go_once_nothing_from_before_the_rotation_is_left() -> None:
    findings = diagnose(GOOD.model_copy(update=key_use(values={"new": 2}, rotated=NEW_YEAR)))

    assert "nothing needs old any more: remove it" in [finding.found for finding in findings]


def test_a_redis_without_a_memory_limit_may_keep_everything() -> None:
    findings = diagnose(GOOD.model_copy(update=redis(policy="noeviction", memory_limit=0)))

    assert {finding.status for finding in findings} == {DoctorStatus.OK}


def test_embedded_servers_need_no_payload_key() -> None:
    findings = diagnose(GOOD.model_copy(update={"embedded": True, "payload_keys": ()}))

    assert {finding.status for finding in findings} == {DoctorStatus.OK}


@pytest.mark.parametrize(
    ("backlog", "problem"),
    [
        (SagaBacklog(needs_attention=1), ("rollbacks", DoctorStatus.ERROR)),
        (SagaBacklog(rolling_back=1, slow_rollbacks=1), ("rollbacks", DoctorStatus.WARNING)),
        (SagaBacklog(audit_appends=1), ("audit log", DoctorStatus.ERROR)),
    ],
)
def test_unfinished_work_is_reported(backlog: SagaBacklog, problem: tuple[str, DoctorStatus]) -> None:
    findings = diagnose(GOOD.model_copy(update=temporal(backlog=backlog)))

    assert [(finding.check, finding.status) for finding in findings if finding.status is not DoctorStatus.OK] == [
        problem
    ]

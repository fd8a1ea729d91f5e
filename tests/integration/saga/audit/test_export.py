"""Exports and proofs, checked by examples/verify_audit.py, which shares no code with Countermand."""

import json
import re
import subprocess
import sys
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand.saga.audit.database import read_log
from countermand.saga.audit.entries import CloseEntry
from countermand.saga.audit.export import export, prove
from countermand.saga.audit.keys import KEYRING_FILE
from countermand.saga.audit.log import AuditLog
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.errors import AuditError
from countermand.saga.model.types import StepContext
from countermand.saga.records.sealing import prepare
from tests.support.audit.trails import NOON, Trail, done_by_hand, order

VERIFIER = Path(__file__).parents[4] / "examples/verify_audit.py"


def export_log(trail: Trail) -> list[str]:
    with read_log(trail.path) as reader:
        return list(export(reader))


def prove_saga(trail: Trail, saga_id: str) -> list[str]:
    with read_log(trail.path) as reader:
        return list(prove(reader, saga_id))


def run_verifier(trail: Trail, lines: Iterable[str]) -> tuple[int, str]:
    """The independent verifier's exit code, and its findings or its summary."""
    file = trail.folder / "exported.jsonl"
    file.write_text("\n".join(lines) + "\n")
    ran = subprocess.run(
        [sys.executable, "-I", str(VERIFIER), str(file), str(trail.folder / KEYRING_FILE)],
        check=False,
        capture_output=True,
        text=True,
    )
    return ran.returncode, ran.stderr.strip() or ran.stdout.strip()


def test_the_independent_script_verifies_an_export(trail: Trail) -> None:
    assert run_verifier(trail, export_log(trail)) == (0, "11 of the log's 11 receipts, 0 faults")


def test_a_third_party_can_verify_one_saga_without_seeing_others(trail: Trail) -> None:
    lines = prove_saga(trail, "s3")
    assert run_verifier(trail, lines) == (0, "2 of the log's 11 receipts, 0 faults\nleft out: 9 of other sagas")
    assert "s4:1" not in "".join(lines)


def test_the_script_finds_an_edited_entry(trail: Trail) -> None:
    head, line, *rest = prove_saga(trail, "s3")
    edited = line.replace("committed", "compensated")
    assert edited != line
    assert run_verifier(trail, [head, edited, *rest]) == (
        1,
        "line 2, saga s3, receipt 1: the entries are not those that were signed",
    )


def test_the_script_finds_a_receipt_that_is_not_in_the_log(trail: Trail) -> None:
    head, first, second = prove_saga(trail, "s3")
    moved = json.loads(first) | {"leaf": 4}
    code, findings = run_verifier(trail, [head, json.dumps(moved), second])
    assert (code, findings) == (1, "line 2, saga s3, receipt 1: the receipt is not in the log that the head signs")


def test_the_script_finds_a_receipt_that_was_left_out(trail: Trail) -> None:
    head, _, second = prove_saga(trail, "s3")
    code, findings = run_verifier(trail, [head, second])
    assert (code, findings) == (
        1,
        (
            "line 2, saga s3, receipt 2: the receipt does not follow the saga's receipt before it\n"
            "the export should have 2 receipts"
        ),
    )


def test_the_script_finds_that_an_export_was_cut_off(trail: Trail) -> None:
    assert run_verifier(trail, export_log(trail)[:-1]) == (1, "the export should have 11 receipts")


def test_a_tenants_export_verifies_although_another_has_used_its_id_and_says_what_it_leaves_out(trail: Trail) -> None:
    for saga_id, tenant in (("s1", "acme"), ("own", "acme"), ("own", "globex")):
        trail.append(saga_id, [CloseEntry(seq=1, time=NOON, actor="executor", state="committed", tenant=tenant)])
    trail.append("unnamed", done_by_hand("unnamed"))

    with read_log(trail.path) as reader:
        lines = list(export(reader, "acme"))

    code, summary = run_verifier(trail, lines)
    assert (code, "globex" in "".join(lines)) == (0, False)
    assert summary.splitlines() == [
        "2 of the log's 15 receipts, 0 faults",
        "left out: 12 of other tenants",
        "left out: 1 of unknown tenant",
        "not checked: how 1 of the receipts follow ones that are left out",
    ]


async def test_a_tenants_export_has_a_receipt_of_0_7_that_precedes_its_sagas_verdicts(
    trail: Trail, temporal_local: Client
) -> None:
    call = StepContext(saga_id="stuck", execution="ab12", step_no=1, key="k")
    step = RecordedStep(tool="authorize", call=call, args={}, outcome="done")
    saga = ClosedSaga(id="stuck", state="needs_attention", steps=(step,), started=NOON, decided=NOON)
    with closing(AuditLog.in_folder(trail.folder)) as log:
        for entries in (done_by_hand("stuck"), order("stuck")):
            log.append("stuck", entries, await prepare(temporal_local, saga))

    with read_log(trail.path) as reader:
        assert run_verifier(trail, export(reader, "default")) == (0, "13 of the log's 13 receipts, 0 faults")


def test_the_script_finds_an_edited_head(trail: Trail) -> None:
    head, *rest = prove_saga(trail, "s3")
    code, findings = run_verifier(trail, [re.sub(r'"\d{4}-', '"1999-', head), *rest])
    assert (code, findings) == (1, "the head's signature does not hold")


def test_the_script_without_arguments_prints_its_usage() -> None:
    ran = subprocess.run([sys.executable, "-I", str(VERIFIER)], check=False, capture_output=True, text=True)
    assert ran.returncode == 2
    assert "usage:" in ran.stderr


def test_an_unknown_saga_cannot_be_proven(trail: Trail) -> None:
    with pytest.raises(AuditError, match="saga 'nobody' is not in the audit log"):
        prove_saga(trail, "nobody")


def test_an_empty_log_cannot_be_exported(trail: Trail) -> None:
    (trail.folder / "audit.db").unlink()
    AuditLog.in_folder(trail.folder).close()
    with pytest.raises(AuditError, match="the audit log is empty"):
        export_log(trail)

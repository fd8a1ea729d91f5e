"""``countermand audit``: exit codes, findings with their location, JSON, one-line errors."""

import json
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from countermand.cli.commands.audit import check
from countermand.cli.main import run
from countermand.saga.audit.keys import KEY_VARIABLE, KEYRING_FILE, create_development_key, read_keyring
from countermand.saga.audit.log import HEADS_FILE, AuditLog
from countermand.saga.model.reports import SagaState
from tests.support.audit.trails import Trail, order

ReadOutput = Callable[[], tuple[str, str]]
EDIT = "update audit_entries set body = replace(body, 'committed', 'compensated') where leaf = 4 and seq = 6"


@pytest.fixture
def embedded(trail: Trail, monkeypatch: pytest.MonkeyPatch) -> Trail:
    """The log, configured as the embedded one."""
    monkeypatch.setenv("COUNTERMAND_STATE_FOLDER", str(trail.folder))
    monkeypatch.delenv(KEY_VARIABLE, raising=False)
    monkeypatch.setenv("COLUMNS", "200")
    return trail


@pytest.fixture
def read_output(capsys: pytest.CaptureFixture[str]) -> ReadOutput:
    def read() -> tuple[str, str]:
        captured = capsys.readouterr()
        return captured.out, captured.err

    return read


@pytest.mark.usefixtures("embedded")
def test_an_intact_log_verifies_with_exit_code_0_and_a_development_key_is_reported(read_output: ReadOutput) -> None:
    assert run(["audit", "verify"]) == 0
    out, err = read_output()
    assert "Verified: 11 receipts" in out
    assert "Signed by development-" in out
    assert err == ""


def test_a_finding_is_reported_with_its_location_and_exit_code_1(embedded: Trail, read_output: ReadOutput) -> None:
    embedded.tamper(EDIT)
    assert run(["audit", "verify"]) == 1
    assert (
        "entry_edited: saga s4, receipt 1, entry 6, leaf 4: the entry differs from the signed one" in read_output()[0]
    )


def test_json_output_has_the_same_findings(embedded: Trail, read_output: ReadOutput) -> None:
    embedded.tamper(EDIT)
    assert run(["audit", "verify", "--json"]) == 1
    answer = json.loads(read_output()[0])
    assert (answer["ok"], answer["receipts"], answer["size"]) == (False, 11, 11)
    assert [(found["kind"], found["saga"], found["entry"]) for found in answer["findings"]] == [
        ("entry_edited", "s4", 6)
    ]


def test_another_log_is_verified_against_the_given_heads_and_keys(
    embedded: Trail, tmp_path: Path, read_output: ReadOutput
) -> None:
    backup = tmp_path / "backup.db"
    shutil.copy(embedded.path, backup)
    embedded.append("later", order("later"))
    keys = str(embedded.folder / KEYRING_FILE)
    heads = str(embedded.folder / "audit-heads.jsonl")
    assert run(["audit", "verify", "--log", str(backup), "--keys", keys]) == 0
    assert run(["audit", "verify", "--log", str(backup), "--keys", keys, "--head", heads]) == 1
    assert "rolled_back: leaf 11: the log has 11 receipts, but 12 were published" in read_output()[0]


@pytest.mark.usefixtures("embedded")
def test_the_log_is_compared_with_the_sagas_in_temporal() -> None:
    checked = check(None, heads=None, keys=None, temporal=[("s1", SagaState.COMMITTED), ("lost", SagaState.COMMITTED)])
    assert [(found.kind.value, found.location) for found in checked.findings] == [("absent_from_log", "saga lost")]


@pytest.mark.usefixtures("embedded")
def test_a_saga_is_shown_entry_by_entry(read_output: ReadOutput) -> None:
    assert run(["audit", "show", "s3"]) == 0
    out, _ = read_output()
    assert "Receipt 1, leaf 3" in out
    assert "guard verdict step_no=1 tool=authorize" in out
    assert "operator:grace residual" in out
    assert run(["audit", "show", "s3", "--json"]) == 0
    receipts = [json.loads(line) for line in read_output()[0].splitlines()]
    assert [(each["receipt"]["n"], len(each["entries"])) for each in receipts] == [(1, 6), (2, 1)]


def test_an_export_and_a_proof_are_json_lines_that_the_independent_verifier_accepts(
    embedded: Trail, read_output: ReadOutput
) -> None:
    verifier = Path(__file__).parents[4] / "examples/verify_audit.py"
    for command, lines in ((["export"], 12), (["prove", "s3"], 3)):
        assert run(["audit", *command]) == 0
        file = embedded.folder / "out.jsonl"
        file.write_text(read_output()[0])
        assert len(file.read_text().splitlines()) == lines
        subprocess.run([sys.executable, str(verifier), str(file), str(embedded.folder / KEYRING_FILE)], check=True)


@pytest.mark.usefixtures("embedded")
def test_a_saga_is_forgotten_once_and_the_log_still_verifies(read_output: ReadOutput) -> None:
    assert run(["audit", "forget", "s3"]) == 0
    assert run(["audit", "forget", "s3"]) == 1
    assert "error: saga 's3' has no salt" in read_output()[1]
    assert run(["audit", "verify"]) == 0


def test_a_rotated_key_is_trusted_from_its_first_leaf_on(
    embedded: Trail, read_output: ReadOutput, monkeypatch: pytest.MonkeyPatch
) -> None:
    private = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    monkeypatch.setenv(KEY_VARIABLE, private.decode())
    embedded.append("untrusted", order("untrusted"))
    assert run(["audit", "verify"]) == 1
    assert "unknown_key: saga untrusted, receipt 1, leaf 11" in read_output()[0]
    assert run(["audit", "trust", "--since", "11"]) == 0
    embedded.append("trusted", order("trusted"))
    assert run(["audit", "trust"]) == 0, "repeating it changes nothing"
    assert run(["audit", "verify"]) == 0
    old, new = read_keyring(embedded.folder / KEYRING_FILE).keys
    assert (old.until, new.since, new.until) == (11, 11, None)
    monkeypatch.delenv(KEY_VARIABLE)
    assert run(["audit", "trust"]) == 1
    assert "was retired at leaf 11: sign with a new key" in read_output()[1]


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["verify", "--log", "nowhere.db"], 1, "does not exist"),
        (["verify", "--keys", "nowhere.json"], 1, "no keyring at nowhere.json"),
        (["verify", "--head", "nowhere.jsonl"], 1, "nowhere.jsonl: No such file or directory"),
        (["verify", "--log", "oracle://x"], 1, "neither SQLite nor PostgreSQL"),
        (["forget", "nobody", "--salts", "nowhere.db"], 1, "does not exist"),
        (["show", "nobody"], 1, "saga 'nobody' is not in the audit log"),
        (["prove", "nobody"], 1, "saga 'nobody' is not in the audit log"),
        (["verify", "--logg", "x"], 2, "--logg"),
        (["show"], 2, "saga"),
    ],
)
@pytest.mark.usefixtures("embedded")
def test_a_users_mistake_is_a_one_line_error_with_its_exit_code(
    arguments: list[str], code: int, message: str, read_output: ReadOutput
) -> None:
    assert run(["audit", *arguments]) == code
    out, err = read_output()
    assert out == ""
    assert message.lower() in err.lower()
    assert len(err.splitlines()) == 1


def test_a_file_that_is_not_a_log_is_a_one_line_error(embedded: Trail, read_output: ReadOutput) -> None:
    other = embedded.folder / "other.db"
    other.write_text("this is no database, but long enough to be looked into" * 100)
    assert run(["audit", "verify", "--log", str(other)]) == 1
    assert run(["audit", "verify", "--log", str(embedded.folder / "audit-salts.db")]) == 1
    first, second = read_output()[1].splitlines()
    assert "file is not a database" in first
    assert "cannot be read: no such table" in second


def test_an_empty_log_verifies_and_exports_nothing(
    tmp_path: Path, read_output: ReadOutput, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COUNTERMAND_STATE_FOLDER", str(tmp_path))
    create_development_key(tmp_path)
    AuditLog.in_folder(tmp_path).close()
    assert run(["audit", "verify"]) == 0
    assert run(["audit", "export"]) == 1
    assert "the audit log is empty" in read_output()[1]


@pytest.mark.parametrize("command", [[], ["verify"], ["show"], ["export"], ["prove"], ["forget"], ["trust"]])
def test_every_help_has_an_example(command: list[str], read_output: ReadOutput) -> None:
    assert run(["audit", *command, "--help"]) == 0
    assert "Example: countermand audit" in " ".join(read_output()[0].split())


def test_deleted_heads_are_a_warning(embedded: Trail, read_output: ReadOutput) -> None:
    (embedded.folder / HEADS_FILE).unlink()

    assert run(["audit", "verify"]) == 0
    shown = read_output()[0]
    assert f"{HEADS_FILE} is missing, although the log has published heads to it" in shown
    assert "unknown whether newer receipts were deleted, or the whole log was replaced" in shown


def test_an_emptied_log_without_heads_is_not_called_intact(embedded: Trail, read_output: ReadOutput) -> None:
    embedded.tamper(
        "delete from audit_receipts", "delete from audit_entries", "delete from audit_nodes", "delete from audit_heads"
    )
    (embedded.folder / HEADS_FILE).unlink()

    run(["audit", "verify"])

    assert (
        "the log is empty, and without published heads it is unknown whether it ever had receipts" in read_output()[0]
    )


def test_a_witness_reveals_that_log_and_heads_were_swapped(
    new_trail: Callable[[str], Trail], tmp_path: Path, read_output: ReadOutput, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, forged = new_trail("real"), Trail(tmp_path / "forged")
    shutil.copytree(real.folder, forged.folder)
    witnessed = tmp_path / "witnessed.jsonl"
    log = AuditLog.in_folder(real.folder, witness=f"/bin/sh -c '/bin/cat >> {witnessed}'")
    log.append("kept", order("kept"))
    log.close()
    forged.append("invented", order("invented"))
    monkeypatch.setenv("COUNTERMAND_STATE_FOLDER", str(forged.folder))

    assert run(["audit", "verify"]) == 0, "log and heads match each other"
    assert run(["audit", "verify", "--head", str(witnessed)]) == 1
    assert "fork: head of size 1: a different head was published" in read_output()[0]


def test_a_failing_witness_does_not_stop_the_log(new_trail: Callable[[str], Trail]) -> None:
    log = AuditLog.in_folder(new_trail("kept").folder, witness="/bin/sh -c 'exit 1'")
    assert log.append("kept", order("kept")).n == 1
    log.close()

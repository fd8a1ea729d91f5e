"""A sandbox's report is not trusted."""

import json

import pytest

from countermand.tools.sandbox.job import JobOutcome, SandboxFailed, parse_outcome

HONEST = {"exit_code": 0, "stdout": "", "stderr": "", "files": {"a/b": "eA=="}, "omitted": 0, "timed_out": False}


def test_a_report_is_read() -> None:
    outcome = JobOutcome(exit_code=0, stdout="", stderr="", files={"a/b": b"x"}, omitted=0, timed_out=False)

    assert parse_outcome(json.dumps(HONEST).encode()) == outcome


@pytest.mark.parametrize(
    "forged",
    [
        {"files": {"../outside": "eA=="}},
        {"files": {"/etc/passwd": "eA=="}},
        {"files": {"a//b": "eA=="}},
        {"files": {"escape\u001b[2J": "eA=="}},
        {"files": {"a": "not base64!"}},
        {"exit_code": 10**30},
        {"isolation_level": "vm"},
    ],
)
def test_a_forged_report_is_rejected(forged: dict[str, object]) -> None:
    with pytest.raises(SandboxFailed, match="the sandbox did not report the job's outcome"):
        parse_outcome(json.dumps({**HONEST, **forged}).encode())

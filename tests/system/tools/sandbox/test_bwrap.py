"""Scripts in a real sandbox: what they try outside of it fails, and nothing of them remains."""

import asyncio
import os
import socket
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from countermand.tools.sandbox import bwrap
from countermand.tools.sandbox.job import SandboxFailed, SandboxLimits, SandboxResult
from tests.support.programs import BUBBLEWRAP
from tests.system.tools.sandbox.scripts import ATTEMPTS, FORKS

LIMITS = SandboxLimits()


@pytest.fixture(autouse=True)
def _bubblewrap() -> None:
    BUBBLEWRAP.require()


async def run_python(source: str, *, limits: SandboxLimits = LIMITS, **files: bytes) -> SandboxResult:
    return await bwrap.run(files, ["python3", "-c", f"import os, socket, subprocess, time\n{source}"], limits)


async def test_a_job_returns_its_exit_code_its_text_and_the_files_that_it_changed() -> None:
    script = "cat given; echo warning >&2; mkdir made; tr a-z A-Z <given >made/upper; exit 3"

    result = await bwrap.run({"given": b"text"}, ["sh", "-c", script], LIMITS)

    assert result == SandboxResult(
        exit_code=3,
        stdout="text",
        stderr="warning\n",
        files={"made/upper": b"TEXT"},
        omitted=0,
        timed_out=False,
        backend="bwrap",
        isolation_level="shared-kernel",
    )


@pytest.mark.gate
async def test_a_script_reaches_nothing_of_the_machine(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("secret")
    name, pid = f"countermand-{uuid.uuid4()}", os.getpid()
    with socket.create_server(("127.0.0.1", 0)) as tcp, socket.socket(socket.AF_UNIX) as unix:
        unix.bind(f"\0{name}")
        unix.listen()
        attempts = {
            f"open('{tmp_path}/secret').read()": "FileNotFoundError",
            f"open('{tmp_path}/new', 'w')": "FileNotFoundError",
            f"open('/proc/{pid}/environ').read()": "FileNotFoundError",
            f"socket.create_connection(('127.0.0.1', {tcp.getsockname()[1]}))": "ConnectionRefusedError",
            f"socket.socket(socket.AF_UNIX).connect('\\0{name}')": "ConnectionRefusedError",
            f"os.kill({pid}, 0)": "ProcessLookupError",
        }
        source = ATTEMPTS.format(attempts=list(attempts))
        without_sandbox = await asyncio.to_thread(subprocess.check_output, [sys.executable, "-c", source], text=True)
        result = await run_python(source)

    assert without_sandbox.split() == ["succeeded"] * len(attempts)
    assert dict(zip(attempts, result.stdout.split(), strict=True)) == attempts


async def test_a_script_has_no_network_no_rights_and_a_read_only_system() -> None:
    attempts = [
        "socket.socket(type=socket.SOCK_DGRAM).connect(('192.0.2.1', 9))",
        "socket.socket(socket.AF_VSOCK)",
        "open('/new', 'w')",
        "open('/usr/new', 'w')",
        "open('/dev/shm/new', 'w')",
        "open('/proc/sys/kernel/hostname', 'w')",
        "os.setuid(0)",
        "subprocess.run(['unshare', '--user', 'true'], check=True)",
        "subprocess.run(['mount', '-t', 'tmpfs', 'none', '/tmp'], check=True)",
    ]

    result = await run_python(ATTEMPTS.format(attempts=attempts))

    outcomes = dict(zip(attempts, result.stdout.split(), strict=True))
    assert [attempt for attempt, outcome in outcomes.items() if outcome == "succeeded"] == []


async def test_a_script_gets_neither_the_environment_nor_open_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STRIPE_API_KEY", "secret")

    result = await bwrap.run({}, ["sh", "-c", "cat /proc/*/environ; ls -l /proc/*/fd"], LIMITS)

    assert "HOME=/tmp/job" in result.stdout
    assert "STRIPE" not in result.stdout
    opened = {line.split(" -> ")[1].partition(":")[0] for line in result.stdout.splitlines() if " -> " in line}
    assert {name for name in opened if not name.startswith("/proc/")} == {"pipe", "/dev/null", "anon_inode"}


def processes_with(mark: str) -> list[str]:
    """The command lines of this machine's processes that contain the mark."""
    found: list[str] = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            found.append(path.read_text("utf-8", "replace"))
        except OSError:  # it ended
            continue
    return [line for line in found if mark in line]


async def test_a_script_can_start_few_processes_and_none_outlives_it() -> None:
    mark = uuid.uuid4().hex

    result = await run_python(f"{FORKS}# {mark}")

    assert 0 < int(result.stdout) < LIMITS.processes
    assert processes_with(mark) == []


async def test_a_daemon_ends_with_its_script() -> None:
    mark = uuid.uuid4().hex

    result = await run_python(f"if os.fork() == 0:\n    os.setsid()\n    time.sleep(60)\n# {mark}")

    assert (result.exit_code, result.timed_out) == (0, False)
    assert processes_with(mark) == []


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("'x' * 10**9", "MemoryError"),
        ("open('one', 'wb').truncate(10**9)", "OSError: [Errno 27] File too large"),
        ("for n in range(99): open(str(n), 'wb').write(b'x' * 10**6)", "OSError: [Errno 28] No space left on device"),
    ],
)
async def test_memory_and_disk_are_limited_with_a_clear_error(source: str, error: str) -> None:
    result = await run_python(source)

    assert result.exit_code == 1
    assert result.stderr.splitlines()[-1] == error


async def test_a_script_that_never_ends_is_stopped_and_its_output_is_kept() -> None:
    result = await run_python("print('begun', flush=True)\nwhile True: pass", limits=SandboxLimits(seconds=3))

    assert (result.timed_out, result.exit_code, result.stdout) == (True, 137, "begun\n")


async def test_processor_time_is_limited() -> None:
    result = await run_python("while True: pass", limits=SandboxLimits(cpu_seconds=1, seconds=60))

    assert (result.timed_out, result.exit_code) == (False, 137)


async def test_what_cannot_be_returned_is_omitted() -> None:
    result = await run_python(
        "print('x' * 10**6)\n"
        "open('good', 'w').write('good')\n"
        "open('large', 'w').write('x' * 10**5)\n"
        "open('new\\nline', 'w')\n"
        "os.symlink('/etc/passwd', 'link')\n"
        "os.mkfifo('fifo')\n"
    )

    assert (result.files, result.omitted) == ({"good": b"good"}, 4)
    assert result.stdout == "x" * LIMITS.output + "\n(cut: it had 1,000,001 bytes)"


async def test_a_script_that_kills_what_reports_its_outcome() -> None:
    with pytest.raises(SandboxFailed, match="the sandbox did not report the job's outcome; it printed: nothing"):
        await run_python("os.kill(os.getppid(), 9)")


async def test_a_script_that_stops_what_reports_its_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bwrap, "GRACE", 1)

    with pytest.raises(SandboxFailed, match="the job prevented the report of its outcome, and was killed"):
        await run_python("os.kill(os.getppid(), 19)\ntime.sleep(60)", limits=SandboxLimits(seconds=1))


@pytest.mark.parametrize(
    ("inside", "error"),
    [
        ("while True: print('x' * 10**6)", "the job's outcome has more than"),
        ("print('{}')", "the sandbox did not report the job's outcome; it printed: {}"),
    ],
)
async def test_a_sandbox_that_a_script_took_over(inside: str, error: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bwrap, "INSIDE", inside)

    with pytest.raises(SandboxFailed, match=error):
        await run_python("")

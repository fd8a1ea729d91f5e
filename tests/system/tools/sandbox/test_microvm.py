"""Scripts in real virtual machines, each of which takes some seconds to start."""

import pytest

from countermand.tools.sandbox import microvm
from countermand.tools.sandbox.job import SandboxFailed, SandboxLimits, SandboxResult
from tests.support.programs import BUSYBOX, KERNEL, QEMU
from tests.system.tools.sandbox.scripts import ATTEMPTS, FORKS

LIMITS = SandboxLimits(seconds=30, cpu_seconds=30)


@pytest.fixture(autouse=True)
def _programs(monkeypatch: pytest.MonkeyPatch) -> None:
    QEMU.require()
    BUSYBOX.require()
    monkeypatch.setenv("COUNTERMAND_SANDBOX_KERNEL", str(KERNEL.require()))


async def test_a_missing_kernel_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COUNTERMAND_SANDBOX_KERNEL", "/missing")

    with pytest.raises(SandboxFailed, match="can't read a Linux kernel at /missing: unpack"):
        await microvm.run({}, ["true"], LIMITS)


async def run_python(source: str, limits: SandboxLimits = LIMITS, **files: bytes) -> SandboxResult:
    return await microvm.run(files, ["python3", "-c", source], limits)


async def test_a_script_returns_its_outcome_and_has_no_network_no_rights_and_few_resources() -> None:
    attempts = [
        "open('/etc/hostname')",
        "socket.socket(type=socket.SOCK_DGRAM).connect(('192.0.2.1', 9))",
        "socket.socket(socket.AF_VSOCK)",
        "open('/new', 'w')",
        "open('/dev/ttyS0', 'w')",
        "os.setuid(0)",
        "open('one', 'wb').truncate(10**9)",
        "for n in range(99): open(str(n), 'wb').write(b'x' * 10**6)",
    ]

    script = "tr a-z A-Z <given >upper; python3 attempts.py; exit 3"
    source = f"import time\n{ATTEMPTS.format(attempts=attempts)}{FORKS}"

    result = await microvm.run({"given": b"text", "attempts.py": source.encode()}, ["sh", "-c", script], LIMITS)

    assert (result.exit_code, result.files["upper"]) == (3, b"TEXT")
    assert (result.backend, result.isolation_level) == ("qemu-microvm", "vm")
    *outcomes, forks = result.stdout.split()
    assert len(outcomes) == len(attempts)
    assert [attempt for attempt, outcome in zip(attempts, outcomes, strict=True) if outcome == "succeeded"] == []
    assert 0 < int(forks) < LIMITS.processes


async def test_a_script_that_never_ends_is_stopped_with_its_daemons() -> None:
    source = "import os\nprint('begun', flush=True)\nif os.fork() == 0: os.setsid()\nwhile True: pass"

    result = await run_python(source, SandboxLimits(seconds=10))

    assert (result.timed_out, result.exit_code, result.stdout) == (True, 137, "begun\n")


async def test_a_script_that_kills_what_reports_its_outcome() -> None:
    with pytest.raises(SandboxFailed, match="the sandbox did not report the job's outcome"):
        await run_python("import os\nos.kill(os.getppid(), 9)")

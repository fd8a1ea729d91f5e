"""Python scripts as WebAssembly modules. The first one compiles Python, which takes seconds."""

import os
import socket
from importlib.util import find_spec
from pathlib import Path

import pytest

from countermand.tools.sandbox import wasm
from countermand.tools.sandbox.job import Limits, SandboxFailed, SandboxResult
from tests.support.left_out import leave_out

LIMITS = Limits(seconds=30, cpu_seconds=30)


@pytest.fixture(autouse=True)
def _only_on_linux() -> None:
    if find_spec("wasmtime") is None:
        leave_out("Python for WebAssembly runs on Linux, with countermand[wasm]")


async def run_python(source: str, limits: Limits = LIMITS, **files: bytes) -> SandboxResult:
    return await wasm.run(files, ["python3", "-c", f"import os, socket, subprocess, sys, threading\n{source}"], limits)


async def test_a_job_returns_its_exit_code_its_text_and_the_files_that_it_changed() -> None:
    source = (
        "os.mkdir('made')\nopen('made/upper', 'w').write(open('given').read().upper())\nprint('out')\nsys.exit('no')"
    )

    result = await run_python(source, given=b"text")

    assert result == SandboxResult(
        exit_code=1,
        stdout="out\n",
        stderr="no\n",
        files={"made/upper": b"TEXT"},
        omitted=0,
        timed_out=False,
        backend="wasm",
        isolation_level="wasm",
    )


async def test_a_script_reaches_nothing_but_its_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STRIPE_API_KEY", "secret")
    (tmp_path / "secret").write_text("secret")
    up = "../" * 9
    with socket.create_server(("127.0.0.1", 0)) as server:
        attempts = [
            f"open('{tmp_path}/secret')",
            f"open('{up}{tmp_path}/secret')",
            f"os.symlink('{up}{tmp_path}/secret', 'link'); open('link')",
            f"open('{up}{tmp_path}/new', 'w')",
            f"socket.create_connection(('127.0.0.1', {server.getsockname()[1]}))",
            f"os.kill({os.getpid()}, 0)",
            "subprocess.run(['true'])",
            "threading.Thread(target=print).start()",
            "os.environ['STRIPE_API_KEY']",
            "open('/proc/self/environ')",
        ]
        result = await run_python(
            f"for attempt in {attempts!r}:\n"
            "    try: exec(attempt)\n"
            "    except Exception: continue\n"
            "    print(attempt)\n"
            "print(sorted(os.listdir('/')))"
        )

    assert (result.stdout, result.files, result.omitted) == ("['link']\n", {}, 1)


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("'x' * 10**9", "MemoryError"),
        ("open('one', 'wb').truncate(10**9)", "OSError: [Errno 22] File too large"),
        (
            "for n in range(9999): open(str(n), 'wb').write(b'x' * 10**6)",
            "stopped: it wrote more than 64,000,000 bytes",
        ),
        ("os.abort()", "wasm trap: wasm `unreachable` instruction executed"),
    ],
)
async def test_memory_and_disk_are_limited_with_a_clear_error(source: str, error: str) -> None:
    result = await run_python(source)

    assert result.exit_code == 1
    assert result.stderr.splitlines()[-1] == error


async def test_a_script_that_never_ends_is_stopped_and_its_output_is_kept() -> None:
    result = await run_python("import time\nprint('begun', flush=True)\ntime.sleep(10**6)", Limits(seconds=3))

    assert (result.timed_out, result.exit_code, result.stdout) == (True, 137, "begun\n")


async def test_thousands_of_nested_folders_are_omitted_and_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))

    result = await run_python("for depth in range(1500): os.mkdir('a/' * depth + 'a')")

    assert (result.exit_code, result.files, result.omitted) == (0, {}, 1)
    assert not os.listdir(tmp_path)  # noqa: PTH208 - pathlib's is refused in coroutines


async def test_a_shell_script_is_refused() -> None:
    with pytest.raises(SandboxFailed, match=r"this sandbox \(wasm\) runs only Python, not sh"):
        await wasm.run({}, ["sh", "-c", "true"], LIMITS)

"""A batch with a bad prompt is revoked from the command line, while its worker is killed twice."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import httpx
import psycopg
import pytest
from temporalio.client import Client

from countermand.testing.servers import until
from tests.support.own_graphs import settings_for
from tests.support.servers.postgres import dsn, serve_postgresql
from tests.support.servers.third_party import OWNER, serve_gitea

APP = "tests.system.tools.restorable.relabelling_app"
ROOT = Path(__file__).parents[4]
_PATIENCE = timedelta(minutes=20)


@dataclass(frozen=True)
class Issues:
    """A server's issues, as a person's client reaches them. They are numbered from 1."""

    environment: dict[str, str]
    create: Callable[[int], object]
    retitle: Callable[[int, str], object]
    titles: Callable[[], dict[int, str]]


@pytest.fixture
async def gitea(tmp_path: Path) -> AsyncGenerator[Issues]:
    async with serve_gitea(tmp_path) as address:
        headers = {"Authorization": f"token {address['GITEA_TOKEN']}"}
        with httpx.Client(base_url=f"{address['GITEA_URL']}/api/v1/", headers=headers, timeout=60) as api:
            (await asyncio.to_thread(api.post, "user/repos", json={"name": "relabelled"})).raise_for_status()
            path = f"repos/{OWNER}/relabelled/issues"

            def titles() -> dict[int, str]:
                found: dict[int, str] = {}
                while page := api.get(path, params={"limit": 50, "page": -(-len(found) // 50) + 1}).json():
                    found |= {issue["number"]: issue["title"] for issue in page}
                return found

            yield Issues(
                address,
                lambda number: api.post(path, json={"title": f"issue {number}"}).raise_for_status(),
                lambda number, title: api.patch(f"{path}/{number}", json={"title": title}).raise_for_status(),
                titles,
            )


@pytest.fixture
async def postgresql() -> AsyncGenerator[Issues]:
    async with serve_postgresql() as port:
        with psycopg.connect(dsn(port), autocommit=True) as database:
            database.execute("CREATE TABLE issues (number INTEGER PRIMARY KEY, title TEXT)")
            yield Issues(
                {"ISSUES_DATABASE": dsn(port)},
                lambda number: database.execute("INSERT INTO issues VALUES (%s, %s)", (number, f"issue {number}")),
                lambda number, title: database.execute("UPDATE issues SET title=%s WHERE number=%s", (title, number)),
                lambda: dict(database.execute("SELECT number, title FROM issues").fetchall()),
            )


@pytest.fixture
def issues(request: pytest.FixtureRequest) -> Issues:
    return request.getfixturevalue(request.param)


class Commands:
    """Runs ``countermand`` for the application, with one worker in the background."""

    def __init__(self, environment: dict[str, str]) -> None:
        self._environment = {**os.environ, **environment, "PYTHONPATH": str(ROOT), "COUNTERMAND_APP": f"{APP}:agent"}
        self._worker = self._start("worker", stdout=subprocess.DEVNULL)

    def _start(self, *arguments: str, stdout: int) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-m", "countermand", *arguments]
        return subprocess.Popen(command, env=self._environment, stdout=stdout, process_group=0)

    def kill_worker(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._worker.pid, signal.SIGKILL)
        self._worker.wait()

    def replace_worker(self) -> None:
        self.kill_worker()
        self._worker = self._start("worker", stdout=subprocess.DEVNULL)

    async def run(self, *arguments: str) -> tuple[str, float]:
        """Returns a command's output, and its seconds."""
        began = time.monotonic()
        output, _ = await asyncio.to_thread(self._start(*arguments, stdout=subprocess.PIPE).communicate)
        return output.decode(), time.monotonic() - began


def outcomes_in(output: str) -> tuple[dict[int, str], dict[str, Any]]:
    """The outcome of each issue's saga, and the job."""
    *sagas, job = map(json.loads, output.splitlines())
    by_issue = {int(line["saga"]["id"].split("/")[1]): line["saga"]["outcome"] for line in sagas}
    return by_issue, job["revocation"]


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("issues", ["postgresql", "gitea"], indirect=True)
async def test_a_batch_is_revoked_except_what_people_have_changed(
    issues: Issues, temporal_local: Client, tmp_path: Path, full: bool
) -> None:
    numbers = range(1, 1 + (1000 if full else 20))
    batch = f"bad-{uuid.uuid4().hex[:8]}"
    theirs = dict.fromkeys(numbers[::20], "theirs")
    for number in numbers:
        issues.create(number)
    expected = issues.titles() | theirs
    (tmp_path / f"{batch}.jsonl").write_text("\n".join(json.dumps({"id": f"{n}", "text": f"{n}"}) for n in numbers))
    commands = Commands(issues.environment | settings_for(temporal_local, tmp_path / "state").environment)

    async def has_restored(share: float) -> bool:
        return sum(title.startswith("issue") for title in issues.titles().values()) >= share * len(numbers)

    try:
        # The test's other case may have run the same lines on this Temporal server.
        _, batch_seconds = await commands.run("batch", "run", f"{tmp_path}/{batch}.jsonl", "--batch", batch, "--again")
        assert set(issues.titles().values()) == {"bad"}
        for number, title in theirs.items():
            issues.retitle(number, title)

        output, preview_seconds = await commands.run("saga", "revoke", "--batch", batch, "--dry-run", "--json")
        previewed, job = outcomes_in(output)
        assert previewed == {number: "conflict" if number in theirs else "undo" for number in numbers}

        revoking = asyncio.create_task(commands.run("saga", "revoke", "--job", job["id"], "--yes", "--json"))
        for share in (0.2, 0.6):
            await until(lambda share=share: has_restored(share), within=_PATIENCE)
            commands.replace_worker()
        output, job_seconds = await revoking
    finally:
        commands.kill_worker()

    assert issues.titles() == expected, output
    assert outcomes_in(output)[0] == {number: "conflict" if number in theirs else "compensated" for number in numbers}
    print(f"batch {batch_seconds:.0f} s, preview {preview_seconds:.0f} s, job {job_seconds:.0f} s")  # noqa: T201 - figures

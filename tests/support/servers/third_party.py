"""Real servers that we did not write, on loopback: Gitea, and the CalDAV server Radicale."""

import asyncio
import os
import secrets
import subprocess
import sys
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest

from countermand.testing.servers import servers_group, until
from tests.support.programs import GITEA
from tests.support.servers.redis_servers import free_port

OWNER = "team"
"""The user who owns the repositories and the calendars."""

_GITEA_SETTINGS = """
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
DISABLE_SSH = true
OFFLINE_MODE = true
[database]
DB_TYPE = sqlite3
SQLITE_JOURNAL_MODE = WAL
SQLITE_TIMEOUT = 20000
[security]
INSTALL_LOCK = true
[indexer]
ISSUE_INDEXER_TYPE = db
[cron]
ENABLED = false
[log]
LEVEL = Warn
"""


@asynccontextmanager
async def serve_gitea(folder: Path) -> AsyncGenerator[dict[str, str]]:
    """Run Gitea, and yield the variables GITEA_URL and GITEA_TOKEN. The token is that of an administrator."""
    program = GITEA.require()
    port = free_port()
    settings = folder / "app.ini"
    settings.write_text(_GITEA_SETTINGS.format(port=port))
    gitea = [program, "--work-path", folder, "--config", settings]
    # Gitea needs the git that was installed with it, and writes to its user's home.
    environment = {**os.environ, "HOME": str(folder), "PATH": f"{program.parent}{os.pathsep}{os.environ['PATH']}"}

    async def administer(*arguments: str) -> str:
        command = [*gitea, *arguments]
        return await asyncio.to_thread(subprocess.check_output, command, env=environment, text=True)

    await administer("migrate")
    user = ("--username", OWNER, "--email", f"{OWNER}@example.com", "--password", secrets.token_hex())
    created = await administer("admin", "user", "create", *user, "--admin", "--access-token")
    token = next(line.split()[-1] for line in created.splitlines() if "token" in line)
    url = f"http://127.0.0.1:{port}"
    async with _serving([*gitea, "web"], url, folder, environment):
        yield {"GITEA_URL": url, "GITEA_TOKEN": token}


@asynccontextmanager
async def serve_radicale(folder: Path) -> AsyncGenerator[dict[str, str]]:
    """Run Radicale, which takes any password, and yield the variable CALDAV_URL."""
    address = f"127.0.0.1:{free_port()}"
    options = ["--config=", f"--hosts={address}", "--auth-type=none", f"--storage-filesystem-folder={folder}/data"]
    command = [sys.executable, "-m", "radicale", *options, "--logging-level=warning"]
    async with _serving(command, f"http://{address}", folder, os.environ):
        yield {"CALDAV_URL": f"http://{OWNER}:any@{address}/{OWNER}/"}


@asynccontextmanager
async def _serving(
    command: list[str | Path] | list[str], url: str, folder: Path, environment: Mapping[str, str]
) -> AsyncGenerator[None]:
    log = folder / "server.log"
    with log.open("ab") as output:
        server = await asyncio.create_subprocess_exec(
            *command, stdout=output, stderr=output, env=environment, process_group=servers_group()
        )

    async def answers() -> bool:
        if server.returncode is not None:
            pytest.fail(f"{command[0]} did not start: {log.read_text()}")
        try:
            await asyncio.to_thread(httpx.get, url)
        except httpx.TransportError:
            return False
        return True

    try:
        await until(answers)
        yield
    finally:
        if server.returncode is None:
            server.kill()
        await server.wait()

"""A real PostgreSQL on loopback."""

import asyncio
import os
import pwd
import shutil
import signal
import tempfile
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypedDict

import psycopg
import pytest

from countermand.testing.servers import servers_group, until
from tests.support.programs import CONDA_FORGE, INITDB
from tests.support.servers.redis_servers import free_port

USER = "audit"


class _As(TypedDict, total=False):
    user: str
    group: int
    extra_groups: list[str]


def postgresql_program(name: str) -> Path:
    """A program of PostgreSQL, such as ``psql``."""
    return INITDB.require().resolve().with_name(name)


@asynccontextmanager
async def serve_postgresql(*, standby_of: int | None = None) -> AsyncGenerator[int]:
    """Run a server and yield its port. PostgreSQL refuses to run as root, so root starts it as the user nobody."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        folder, programs, other_user = Path(temporary), postgresql_program("initdb").parent, _As()
        if os.geteuid() == 0:
            nobody = pwd.getpwnam("nobody")
            other_user = _As(user=nobody.pw_name, group=nobody.pw_gid, extra_groups=[])
            # That user may not have access to pytest's folders or to the virtual environment.
            if programs.is_relative_to(CONDA_FORGE.resolve()):
                large = shutil.ignore_patterns("git*", "perl*")
                programs = shutil.copytree(CONDA_FORGE, folder / "programs", symlinks=True, ignore=large) / "bin"
            shutil.chown(folder, nobody.pw_uid, nobody.pw_gid)
        data, log, port = folder / "data", folder / "log", free_port()

        async def start(program: str, *arguments: str) -> asyncio.subprocess.Process:
            with log.open("ab") as output:
                return await asyncio.create_subprocess_exec(
                    programs / program, "-D", data, *arguments,
                    stdout=output, stderr=output, cwd=folder, process_group=servers_group(), **other_user,
                )  # fmt: skip

        if standby_of is None:
            setup = await start("initdb", "-A", "trust", "-U", USER, "--no-locale", "-E", "UTF8", "--no-sync")
        else:
            setup = await start("pg_basebackup", "-d", dsn(standby_of), "-R", "--checkpoint=fast", "--no-sync")
        if await setup.wait() != 0:
            pytest.fail(f"the data folder was not created: {log.read_text()}")
        server = await start(
            "postgres", "-h", "127.0.0.1", "-p", str(port), "-F", "-c", "unix_socket_directories="
        )  # fmt: skip

        async def ready() -> bool:
            if server.returncode is not None:
                pytest.fail(f"postgres did not start: {log.read_text()}")
            try:
                await (await psycopg.AsyncConnection.connect(dsn(port))).close()
            except psycopg.OperationalError:
                return False
            return True

        try:
            await until(ready)
            yield port
        finally:
            if server.returncode is None:
                # A fast shutdown: it does not wait for clients.
                server.send_signal(signal.SIGINT)
            await server.wait()


def dsn(port: int, database: str = "postgres") -> str:
    return f"postgresql://{USER}@127.0.0.1:{port}/{database}"

"""The services of compose.yaml, as processes of this machine instead of containers."""

import asyncio
import json
import re
import sys
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import mkdtemp
from typing import Self

import yaml
from pydantic import BaseModel, Field

from countermand.testing.waiting import until
from tests.support.commands import Commands, Process
from tests.support.servers.redis_servers import free_port

ROOT = Path(__file__).parents[3]
METRICS_PORT = "9464"


class HealthCheck(BaseModel):
    """``test`` starts with CMD."""

    test: tuple[str, ...]


class Service(BaseModel):
    """What the tests read of a service."""

    image: str
    command: tuple[str, ...] = ()
    environment: dict[str, str] = Field(default_factory=dict[str, str])
    healthcheck: HealthCheck | None = None
    restart: str
    stop_grace_period: str = "10s"
    user: str | None = None
    read_only: bool
    cap_drop: tuple[str, ...]
    mem_limit: str
    ports: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()


class Composition(BaseModel):
    """compose.yaml."""

    services: dict[str, Service]
    secrets: dict[str, dict[str, str]]


def read_composition() -> Composition:
    """compose.yaml, with the defaults of its variables."""
    parsed = json.dumps(yaml.safe_load((ROOT / "compose.yaml").read_text("utf-8")))
    return Composition.model_validate_json(re.sub(r"\$\{\w+:-(.*?)\}", r"\1", parsed).replace("$$", "$"))


@dataclass(frozen=True)
class Machine:
    """Where the processes run. ``places`` maps addresses, ports and paths of containers to those of this machine."""

    folder: Path
    places: Mapping[str, str]

    def here(self, text: str) -> str:
        """A text of a container, such as an argument or a URL, for this machine."""
        longest_first = sorted(self.places, key=len, reverse=True)
        # Whole words only: a random token may contain the digits of a port.
        pattern = rf"(?<!\w)({'|'.join(map(re.escape, longest_first))})(?!\w)"
        return re.sub(pattern, lambda found: self.places[found[0]], text)

    def replica(self) -> Self:
        """The same machine with a free port for the metrics of one more worker."""
        return replace(self, places={**self.places, METRICS_PORT: str(free_port())})

    def secret(self, name: str) -> str:
        return Path(self.places["/run/secrets"], name).read_text("utf-8").strip()

    def commands(self, service: Service) -> Commands:
        """Runs commands with the environment and the secrets of a service, like ``docker compose exec``."""
        mounted = Path(mkdtemp(dir=self.folder))
        for name in service.secrets:
            (mounted / name).write_text(self.secret(name))
        inside = replace(self, places={**self.places, "/run/secrets": str(mounted)})
        environment = {name: inside.here(value) for name, value in service.environment.items()}
        return Commands(self.folder / "state", environment)

    @asynccontextmanager
    async def run(self, service: Service) -> AsyncGenerator[Process]:
        """Run a service of our image while the body runs, which starts when its health check succeeds."""
        process = await self.commands(service).start(*map(self.here, service.command))
        try:
            assert process.stdout is not None
            assert await process.stdout.readline(), (await process.communicate())[1].decode()
            await until(lambda: self._healthy(service))
            yield process
        finally:
            if process.returncode is None:
                process.terminate()
            await process.communicate()

    async def _healthy(self, service: Service) -> bool:
        assert service.healthcheck is not None
        how, program, *arguments = service.healthcheck.test
        assert (how, program) == ("CMD", "python")
        check = await asyncio.create_subprocess_exec(sys.executable, *map(self.here, arguments))
        return await check.wait() == 0

"""An application under ``docker compose``, reached as its operator and its users reach it."""

import asyncio
import json
import os
import subprocess
import time
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx2

TRIP = ["car", "flight", "hotel"]
_PATIENCE = 240


async def eventually(condition: Callable[[], Awaitable[object]]) -> None:
    """Like ``until``, but slow enough for the page's quota, and through outages."""
    deadline = time.monotonic() + _PATIENCE
    while True:
        with suppress(httpx2.HTTPError):
            if await condition():
                return
        assert time.monotonic() < deadline, f"still false after {_PATIENCE} s"
        await asyncio.sleep(0.5)


@dataclass(frozen=True)
class Stack:
    """``folder`` is the one that deploy/init.py has created."""

    folder: Path
    web_port: int
    provider_port: int

    def shell(self, script: str, *, codes: tuple[int, ...] = (0,)) -> str:
        """Run commands as the guide prints them, and return their output."""
        ports = {"WEB_PORT": str(self.web_port), "PROVIDER_PORT": str(self.provider_port)}
        ran = subprocess.run(
            ["/bin/sh", "-ec", script],
            cwd=self.folder,
            env=os.environ | ports,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert ran.returncode in codes, ran.stdout[-4000:]
        return ran.stdout

    def edit(self, old: str, new: str) -> None:
        """Change the application's code."""
        source = self.folder.parent / "app.py"
        code = source.read_text("utf-8")
        assert old in code
        source.write_text(code.replace(old, new), "utf-8")

    def workers(self) -> set[str]:
        """The ids of the workers' containers."""
        return {*self.shell("docker compose ps --quiet worker").split()}

    def page(self) -> str:
        """The id of the page's container; empty while it is replaced."""
        return self.shell("docker compose ps --quiet web").strip()

    def countermand(self, command: str, *, codes: tuple[int, ...] = (0,)) -> str:
        return self.shell(f"docker compose exec -T worker countermand {command}", codes=codes)

    async def request(self, path: str, body: object = None, key: str | None = None) -> httpx2.Response:
        token = (self.folder / "secrets" / "admin_token").read_text("utf-8").strip()
        headers = {"authorization": f"Bearer {token}"}
        if key:
            headers["idempotency-key"] = key
        async with httpx2.AsyncClient(headers=headers, timeout=60) as http:
            url = f"http://localhost:{self.web_port}/api/{path}"
            return await (http.get(url) if body is None else http.post(url, json=body))

    async def api(self, path: str, body: object = None, key: str | None = None) -> Any:
        return (await self.request(path, body, key)).raise_for_status().json()

    async def provider(self, action: str, **given: str) -> Any:
        async with httpx2.AsyncClient() as http:
            return (await http.post(f"http://127.0.0.1:{self.provider_port}/{action}", json=given)).json()

    async def calls(self, city: str) -> list[dict[str, Any]]:
        """The provider's bookings in the cities that begin with this name, cancelled ones too."""
        return [booking for booking in await self.provider("list") if booking["city"].startswith(city)]

    async def booked(self, city: str) -> list[str]:
        return sorted(booking["item"] for booking in await self.calls(city) if not booking["cancelled"])

    async def made_by(self, city: str) -> set[str]:
        """The releases that have made the calls for a city."""
        return {booking["release"] for booking in await self.calls(city)}

    async def order(self, city: str) -> str:
        """Ask for a trip, and return its saga's id. The request is repeated while the page restarts."""
        key = uuid.uuid4().hex
        sagas: list[str] = []

        async def is_accepted() -> bool:
            sagas.append((await self.api("say", {"session": city, "text": city}, key=key))["saga_id"])
            return True

        await eventually(is_accepted)
        return sagas[0]

    async def order_until_the_hotel(self, city: str) -> str:
        """The provider books the hotel, and does not answer before ``release``."""
        await self.provider("hold", what=f"hotel {city}")
        saga = await self.order(city)

        async def has_hotel() -> bool:
            return "hotel" in await self.booked(city)

        await eventually(has_hotel)
        return saga

    async def order_until_the_question(self, city: str) -> str:
        """For a city that begins with "Ask", the graph asks a person before it books the car."""
        saga = await self.order(city)
        await eventually(lambda: self._question_of(saga))
        return saga

    async def agree(self, saga: str) -> None:
        (question,) = await self._question_of(saga)
        await self.api("approvals", {"id": question["id"], "digest": question["digest"], "granted": True})

    async def _question_of(self, saga: str) -> list[dict[str, Any]]:
        listed = json.loads(await asyncio.to_thread(self.countermand, "approvals list --json"))
        return [question for question in listed if question["id"].startswith(f"{saga}:")]

    async def release(self, city: str) -> None:
        await self.provider("release", what=f"hotel {city}")

    async def state(self, saga: str) -> str | None:
        """What the page reports."""
        return next((line["state"] for line in (await self.api(f"sagas?id={saga}"))["sagas"]), None)

    async def outcome(self, saga: str) -> str | None:
        states: list[str | None] = []

        async def has_ended() -> bool:
            states.append(await self.state(saga))
            return states[-1] not in {None, "open", "compensating"}

        await eventually(has_ended)
        return states[-1]

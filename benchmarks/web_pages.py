"""Open pages next to chats: the time of a chat turn with and without 200 pages that follow the conversations.

The rounds alternate, so that other load on the machine slows both. Each page follows one conversation, the approvals
and the residuals, as a browser does. The page's server is a separate process, as ``countermand web`` is.
"""

import argparse
import asyncio
import json
import os
import sys
import uuid
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from statistics import median, quantiles
from time import perf_counter

import httpx2

from countermand import SagaOptions
from countermand.agents.conversation.client import Chat
from countermand.agents.conversation.state import Say
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.settings import Settings
from order_desk.pack import DEMO

ORDER = "a small environment in eu-west for ada@example.com at {}.example.dev"


@asynccontextmanager
async def page_server() -> AsyncGenerator[httpx2.AsyncClient]:
    """Run ``countermand web``; returns a client that is logged in."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "countermand",
        "web",
        "--port",
        "0",
        "--json",
        stdout=asyncio.subprocess.PIPE,
        # All pages are those of one user.
        env={**os.environ, "COUNTERMAND_REQUESTS_PER_MINUTE": "1000000"},
    )
    try:
        assert process.stdout is not None  # noqa: S101 - it is a pipe
        page = json.loads(await process.stdout.readline())
        async with httpx2.AsyncClient(
            base_url=page["url"],
            headers={"authorization": f"Bearer {page['token']}"},
            timeout=None,
            limits=httpx2.Limits(max_connections=None),
        ) as client:
            yield client
    finally:
        process.terminate()
        await process.wait()


@asynccontextmanager
async def open_pages(client: httpx2.AsyncClient, sessions: list[str], count: int) -> AsyncGenerator[None]:
    """Keep pages open that have received their first event."""
    opened = [asyncio.Event() for _ in range(count)]

    async def follow(page: int) -> None:
        topics = [f"session:{sessions[page % len(sessions)]}", "approvals", "residuals"]
        async with client.stream("GET", "/api/live", params={"topic": topics}) as events:
            async for _ in events.aiter_lines():
                opened[page].set()

    pages = [asyncio.create_task(follow(page)) for page in range(count)]
    await asyncio.gather(*(page.wait() for page in opened))
    try:
        yield
    finally:
        for page in pages:
            page.cancel()
        await asyncio.gather(*pages, return_exceptions=True)


async def round_of_turns(chats: list[Chat]) -> list[float]:
    """Ask for a quote in every conversation at once; returns the seconds of each turn."""

    async def quote(chat: Chat) -> float:
        began = perf_counter()
        name = uuid.uuid4().hex[:12]
        await chat.result(await chat.say(Say(turn_id=name, text=ORDER.format(name))))
        return perf_counter() - began

    return await asyncio.gather(*map(quote, chats))


async def measure(pages: int, conversations: int, rounds: int) -> dict[str, float]:
    """Measure rounds of turns, alternately without and with pages."""
    settings = Settings()
    async with use_servers(settings) as endpoints, page_server() as pages_client:
        client, queue = await connect(endpoints, tools=DEMO), endpoints.task_queue
        chats = [
            Chat(
                client=client,
                task_queue=queue,
                session=f"bench-{uuid.uuid4().hex[:8]}",
                model="stub",
                team=DEMO.default_team(),
                options=SagaOptions(),
            )
            for _ in range(conversations)
        ]
        await round_of_turns(chats)
        alone: list[float] = []
        with_pages: list[float] = []
        for _ in range(rounds):
            alone += await round_of_turns(chats)
            async with open_pages(pages_client, [chat.session for chat in chats], pages):
                with_pages += await round_of_turns(chats)
    figures: dict[str, float] = {}
    for name, times in (("alone", alone), ("with_pages", with_pages)):
        figures |= {f"{name}_p50_ms": 1000 * median(times), f"{name}_p95_ms": 1000 * _p95(times)}
    return figures | {"p95_ratio": figures["with_pages_p95_ms"] / figures["alone_p95_ms"]}


def _p95(times: list[float]) -> float:
    return quantiles(times, n=100, method="inclusive")[94]


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--pages", type=int, default=200, help="number of open pages")
    parser.add_argument("--chats", type=int, default=20, help="number of concurrent conversations")
    parser.add_argument("--rounds", type=int, default=8, help="turns of each conversation, with pages and without")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    figures = asyncio.run(measure(options.pages, options.chats, options.rounds))
    if options.json:
        print(json.dumps(figures))
    else:
        for name, value in figures.items():
            print(f"{name:20}{value:>12,.2f}")
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":
    main()

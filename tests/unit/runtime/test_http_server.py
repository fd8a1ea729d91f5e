"""Listening sockets, and servers that are stopped at any moment."""

import asyncio
import logging

import httpx2
import pytest
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from countermand.cli.options.http_server import listen, serve_app, url_of


async def hello(_request: Request) -> Response:
    return PlainTextResponse("hello")


CONFIG = uvicorn.Config(Starlette(routes=[Route("/", hello)]), log_config=None, lifespan="on")


async def test_the_body_starts_when_the_server_responds_and_its_end_closes_the_port() -> None:
    with listen() as listener:
        url = url_of(listener)
        async with serve_app(CONFIG, listener), httpx2.AsyncClient() as http:
            assert (await http.get(url)).text == "hello"
    async with httpx2.AsyncClient() as http:
        with pytest.raises(httpx2.ConnectError):
            await http.get(url)


@pytest.mark.parametrize("steps", range(8))
async def test_a_server_that_is_cancelled_while_it_starts_reports_no_failure(
    steps: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def serve() -> None:
        with listen() as listener:
            async with serve_app(CONFIG, listener):
                await asyncio.Event().wait()

    task = asyncio.create_task(serve())
    for _ in range(steps):
        await asyncio.sleep(0)
    task.cancel()

    with pytest.raises(asyncio.CancelledError):
        await task
    # The workers of other tests' fixtures may still run in this process.
    own = [record for record in caplog.records if not record.name.startswith(("temporalio", "countermand"))]
    assert [record for record in own if record.levelno >= logging.WARNING] == []


def test_it_listens_on_loopback_by_default() -> None:
    with listen() as listener:
        assert listener.getsockname()[0] == "127.0.0.1"


def test_a_port_in_use_is_an_error() -> None:
    with listen() as listener, pytest.raises(OSError, match="Address already in use"):
        listen(port=listener.getsockname()[1])


@pytest.mark.parametrize("port", [-1, 65536, 99999])
def test_a_port_that_does_not_exist_is_an_error(port: int) -> None:
    with pytest.raises(OverflowError):
        listen(port=port)


def test_a_url_names_the_host_that_clients_use() -> None:
    with listen() as listener:
        port = listener.getsockname()[1]
        assert url_of(listener, "desk.example") == f"http://desk.example:{port}"
        assert url_of(listener, "::1") == f"http://[::1]:{port}"

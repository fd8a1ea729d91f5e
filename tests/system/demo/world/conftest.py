"""One simulator for all tests of a test process, reset before each test."""

from collections.abc import AsyncGenerator

import httpx2
import pytest

from order_desk.world.server import World, serve_world
from tests.support.providers.world_caller import Caller

TLS = httpx2.create_ssl_context()
"""Shared, because loading the CA certificates takes longer than most of these tests."""


@pytest.fixture(scope="package")
async def served() -> AsyncGenerator[World]:
    async with serve_world() as world:
        yield world


@pytest.fixture
async def world(served: World) -> AsyncGenerator[Caller]:
    limits = httpx2.Limits(max_connections=100)
    async with httpx2.AsyncClient(base_url=served.url, timeout=10, limits=limits, verify=TLS) as http:
        (await http.post("/reset")).raise_for_status()
        yield Caller(http)

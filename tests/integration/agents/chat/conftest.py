"""A Redis server for the conversations of one test."""

from collections.abc import Generator
from pathlib import Path

import pytest

from tests.support.servers.redis_servers import RedisServer, valkey_program


@pytest.fixture
def valkey(tmp_path: Path) -> Generator[RedisServer]:
    with RedisServer(valkey_program(), tmp_path) as server:
        yield server

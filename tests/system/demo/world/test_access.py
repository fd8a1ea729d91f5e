"""The simulator's state can't be changed by a web page, nor, with a token, by another user of the machine."""

import httpx2
import pytest

from order_desk.testing import WorldUnderTest
from order_desk.world.server import serve_world
from tests.support.providers.world_caller import Caller, error


@pytest.mark.parametrize(
    ("headers", "code"),
    [
        ({"Origin": "https://evil.example"}, "origin_forbidden"),
        ({"Origin": "null"}, "origin_forbidden"),
        ({"Host": "evil.example:8700"}, "host_forbidden"),
        ({"Content-Type": "text/plain"}, "content_type_invalid"),
        ({"Content-Type": "application/x-www-form-urlencoded"}, "content_type_invalid"),
    ],
    ids=str,
)
async def test_a_web_page_can_not_reset_the_world(world: Caller, headers: dict[str, str], code: str) -> None:
    await world.post("inventory.reserve", "k1", plan="small")

    refused = await world.http.post("/reset", headers=headers)

    assert error(refused).code == code
    assert len(await world.active_effects()) == 1


async def test_with_a_token_every_interface_needs_it() -> None:
    async with serve_world(token="s3cret") as served, httpx2.AsyncClient() as http:  # noqa: S106 - the test's own
        await WorldUnderTest(served.url).reset()
        without = served.url.replace(":s3cret@", "")
        for address in (without, served.url.replace("s3cret", "guess")):
            assert error(await http.post(f"{address}/reset")).code == "token_invalid"
            assert error(await http.get(f"{address}/state")).code == "token_invalid"
            assert error(await http.get(f"{address}/payments/list_payments")).code == "token_invalid"
        assert (await http.get(f"{without}/healthz")).is_success

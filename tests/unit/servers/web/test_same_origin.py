"""Which requests are rejected before they reach the page."""

import httpx2
import pytest
from starlette.responses import PlainTextResponse

from countermand.servers.web.sign_in import SameOriginMiddleware


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"origin": "http://127.0.0.1:8720"}, 200),
        ({"origin": "http://evil.example"}, 403),
        ({"origin": "http://127.0.0.1:9999"}, 403),
        ({"origin": "null"}, 403),
        ({"host": "evil.example:8720"}, 403),
        ({"origin": "http://["}, 403),
        ({"host": "["}, 403),
        ({"host": ""}, 403),
        ({"host": "127.0.0.1.evil.example"}, 403),
    ],
)
async def test_other_websites_are_rejected(headers: dict[str, str], status: int) -> None:
    app = SameOriginMiddleware(PlainTextResponse("the page"), frozenset({"127.0.0.1"}))
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://127.0.0.1:8720") as client:
        answer = await client.post("/", headers=headers)
    assert answer.status_code == status
    assert "script-src 'self'" in answer.headers["content-security-policy"]
    assert "unsafe" not in answer.headers["content-security-policy"]

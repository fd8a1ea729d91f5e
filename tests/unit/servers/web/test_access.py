"""Who may use the page, and which requests are rejected before they reach it."""

from pathlib import Path

import httpx2
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from countermand.servers.web.access import Account, Guard, Role, UsersInvalid, load_users, user_of

ADA = "a-long-random-secret-of-ada"


def guarded(accounts: dict[str, Account]) -> httpx2.AsyncClient:
    """A client of an application that returns the name of its user."""

    async def name(request: Request) -> Response:
        user = user_of(request)
        return PlainTextResponse(user.name if user else "nobody")

    app = Guard(Starlette(routes=[Route("/", name, methods=["GET", "POST"])]), accounts, frozenset({"127.0.0.1"}))
    return httpx2.AsyncClient(transport=httpx2.ASGITransport(app), base_url="http://127.0.0.1:8720")


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"origin": "http://127.0.0.1:8720"}, 200),
        ({"origin": "http://evil.example"}, 403),
        ({"origin": "http://127.0.0.1:9999"}, 403),
        ({"origin": "null"}, 403),
        ({"host": "evil.example:8720"}, 403),
        ({"host": ""}, 403),
        ({"host": "127.0.0.1.evil.example"}, 403),
    ],
)
async def test_other_websites_are_rejected(headers: dict[str, str], status: int) -> None:
    async with guarded({}) as client:
        answer = await client.post("/", headers=headers)
    assert answer.status_code == status
    assert "script-src 'self'" in answer.headers["content-security-policy"]
    assert "unsafe" not in answer.headers["content-security-policy"]


@pytest.mark.parametrize(
    ("headers", "user"),
    [
        ({"authorization": f"Bearer {ADA}"}, "ada"),
        ({"cookie": f"countermand={ADA}"}, "ada"),
        ({"authorization": f"Bearer {ADA}x"}, "nobody"),
        ({"authorization": f"Basic {ADA}"}, "nobody"),
        ({"authorization": "Bearer é"}, "nobody"),
        ({}, "nobody"),
    ],
)
async def test_a_token_identifies_its_user(headers: dict[str, str], user: str) -> None:
    async with guarded({"ada": Account(role=Role.VIEWER, token=ADA)}) as client:
        sent = [(name.encode(), value.encode()) for name, value in headers.items()]
        assert (await client.get("/", headers=sent)).text == user
        assert (await client.get("/", params={"token": ADA})).text == "nobody"


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("ada: {role: king, token: a-long-random-secret-of-ada}", "ada: role"),
        ("ada: {role: viewer, token: short}", "ada: token"),
        ("a b: {role: viewer, token: a-long-random-secret-of-ada}", "'a b'"),
        ("{}", "no user"),
        ("ada: {role: viewer, token: a-long-random-secret-of-ada", "not valid YAML"),
    ],
)
def test_an_invalid_file_of_users_is_rejected_without_its_tokens(tmp_path: Path, text: str, problem: str) -> None:
    path = tmp_path / "users.yaml"
    path.write_text(text, "utf-8")
    with pytest.raises(UsersInvalid) as caught:
        load_users(path)
    assert problem in str(caught.value)
    assert "a-long-random" not in str(caught.value)


def test_each_role_includes_the_ones_before_it() -> None:
    assert Role.OPERATOR.includes(Role.APPROVER)
    assert not Role.VIEWER.includes(Role.APPROVER)

"""Damaged requests to every route cause no server error, and those that are rejected start nothing."""

import json
from collections.abc import Iterator
from urllib.parse import quote

import pytest
from pydantic import JsonValue

from countermand.agents.chat.workflows.chat_session import ChatSession
from countermand.saga.records.search import SagaQuery
from countermand.servers.web.app import ENDPOINTS
from countermand.servers.web.events import TOPICS
from tests.support.servers.callers import bearer
from tests.support.servers.web_shop import Shop

TEXTS = ("", " ", "\x00", "\ud800", "é/../..", "' OR '1'='1", "a/t²", "a/t" + "9" * 5000, ":", "0001-01-01T00:00+23:00")
VALUES: tuple[JsonValue, ...] = (None, True, -1, 10**30, float("nan"), [], [[]], {}, {"": None}, *TEXTS)
BODIES = (b"", b"{", b"\xff\xfe", b"[" * 100_000, b'{"a":' * 5000 + b"1" + b"}" * 5000, b"1e999999")


def damaged(value: JsonValue) -> Iterator[JsonValue]:
    """The value with one of its parts, at any depth, missing or replaced."""
    yield from VALUES
    if isinstance(value, dict):
        for name, part in value.items():
            yield {other: item for other, item in value.items() if other != name}
            yield from ({**value, name: changed} for changed in damaged(part))
    elif isinstance(value, list):
        yield from ([changed] for changed in damaged(value[0]))


@pytest.mark.nightly
async def test_damaged_requests(shop: Shop, full: bool) -> None:
    saga = await shop.say("fuzz", "hello")
    session = saga.partition("/")[0]
    await shop.say(session, shop.served.order())
    thread: JsonValue = {
        "threadId": session,
        "runId": "t5",
        "messages": [{"id": "1", "role": "user", "content": "hello"}],
    }
    resume: JsonValue = {"interruptId": f"{saga}:1@d", "status": "resolved", "payload": {"approved": True}}
    valid: dict[str, list[JsonValue]] = {
        "/api/say": [{"session": session, "text": "hi"}],
        "/api/edit/check": [{"session": session, "turn": 1}],
        "/api/edit": [{"session": session, "turn": 1, "newest": 1, "text": "hi"}],
        "/api/stop": [{"saga": saga}],
        "/api/approvals": [{"id": f"{saga}:1", "digest": "d", "granted": True, "reason": ""}],
        "/api/answers": [{"id": f"{saga}:1", "digest": "d", "granted": True, "reason": ""}],
        "/api/residuals": [{"saga": saga, "step": 1, "choice": "retry"}],
        "/api/retries": [{"failure": "0" * 12, "sagas": [saga], "reason": ""}],
        "/api/revocations": [{"id": saga, "after": saga, "since": "2026-01-01T00:00Z", "user": "ada", "last": True}],
        "/api/revocations/confirm": [{"job": "none", "reason": ""}],
        "/api/revocations/stop": [{"job": "none"}],
        "/api/batches/control": [{"batch": "none", "action": "pause"}],
        "/api/batches/check": [{"name": "a.csv", "content": "text\nhi"}],
        "/api/batches": [{"name": "a.csv", "content": "text"}],
        "/api/faults": [{"fault": "dns", "on": False}],
        "/agui": [thread, {**thread, "resume": [resume]}],
    }
    requests: list[tuple[str, str, bytes]] = []
    texts = [quote(text, safe="", errors="surrogatepass") for text in TEXTS]
    for method, path in (endpoint.address.split() for endpoint in ENDPOINTS):
        if method == "POST":
            bodies = [json.dumps(body).encode() for sample in valid.get(path, ()) for body in damaged(sample)]
            requests += [(method, path, body) for body in (*bodies, *BODIES)]
        else:
            start, variable, _ = path.partition("{")
            requests += [(method, start + (text if variable else f"?state={text}"), b"") for text in texts]
    requests += [("GET", f"/api/sagas?{name}={text}", b"") for name in SagaQuery.model_fields for text in texts]
    requests += [("GET", f"/api/live?topic={topic}:{text}", b"") for topic in TOPICS for text in texts]

    async def turns() -> int:
        return len((await shop.served.client.get_workflow_handle(session).query(ChatSession.status)).turns)

    headers, before = {**bearer("operator-own"), "content-type": "application/json"}, await turns()
    failed: list[object] = []
    for method, address, body in requests if full else requests[::11]:
        async with shop.http.stream(method, address, content=body, headers=headers) as answer:
            after = await turns() if session.encode() in body else before
            if answer.is_server_error or (answer.is_client_error and after != before):
                failed.append((answer.status_code, address[:80], body[:200]))
            before = after

    assert not failed, "\n".join(map(str, failed))
    assert await shop.served.world.ledger() == []

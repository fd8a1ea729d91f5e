"""A browser's session ends on the server, and on every replica."""

import json
import time
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import httpx2
from sqlalchemy import select

from countermand.saga.audit.database import SignInRow, read_log
from countermand.saga.audit.log import LOG_FILE
from countermand.servers.access.control import AccessControl
from countermand.servers.access.sign_ins import BrowserSessionStore
from countermand.servers.access.users import token_hash
from tests.support.servers.callers import bearer
from tests.support.servers.web_servers import TOKEN, Served, serve


async def signed_in(url: str) -> dict[str, str]:
    """The headers of a new browser."""
    async with httpx2.AsyncClient() as browser:
        answer = await browser.post(f"{url}/api/login", headers=bearer(TOKEN))
    return {"cookie": f"countermand={answer.cookies['countermand']}"}


async def status_at(url: str, headers: dict[str, str]) -> int:
    async with httpx2.AsyncClient() as http:
        return (await http.get(f"{url}/api/me", headers=headers)).status_code


async def test_signing_out_ends_a_copied_cookie_and_an_open_page_on_another_replica(served: Served) -> None:
    laptop = await signed_in(served.url)
    phone = await signed_in(served.url)
    with closing(BrowserSessionStore(served.site.state_folder / LOG_FILE)) as sign_ins:
        async with serve(replace(served.site, sign_ins=sign_ins)) as replica, httpx2.AsyncClient(timeout=60) as http:
            async with http.stream("GET", f"{replica}/api/live", headers=laptop) as page:
                assert page.status_code == 200
                await http.post(f"{served.url}/api/logout", headers=laptop)
                await page.aread()

            assert [await status_at(url, laptop) for url in (served.url, replica)] == [401, 401]
            assert await status_at(replica, phone) == 200


async def test_signing_out_ends_a_run_of_ag_ui_that_is_under_way(served: Served) -> None:
    browser = await signed_in(served.url)
    await served.world.fault("inventory.quote", "hang")
    message = {"id": "1", "role": "user", "content": served.order()}
    run = {"threadId": "signed-out", "runId": "1", "messages": [message]}

    async with (
        httpx2.AsyncClient(base_url=served.url, timeout=60, headers=browser) as http,
        http.stream("POST", "/agui", json=run) as events,
    ):
        await http.post("/api/logout")
        await events.aread()
    await served.world.clear_faults()

    last = json.loads(events.text.rpartition("data: ")[2])
    assert (last["type"], last["code"]) == ("RUN_ERROR", "NotSignedIn")


async def test_a_session_needs_its_signed_cookie_and_ends_with_its_token(served: Served) -> None:
    browser = await signed_in(served.url)
    listed = served.site.sign_ins.begin(time.time() + 60)

    for forged in listed, TOKEN:
        assert await status_at(served.url, {"cookie": f"countermand={forged}"}) == 401
    async with serve(replace(served.site, access=AccessControl({}, served.site.access.quotas))) as without_token:
        assert await status_at(without_token, browser) == 401


def test_an_expired_session_is_not_live_and_is_deleted(tmp_path: Path) -> None:
    with closing(BrowserSessionStore(tmp_path / LOG_FILE)) as sign_ins:
        expired = sign_ins.begin(time.time() - 1)
        assert not sign_ins.is_live(expired)
        live = sign_ins.begin(time.time() + 60)

    with read_log(tmp_path / LOG_FILE) as log:
        assert log.connection.scalars(select(SignInRow.digest)).all() == [token_hash(live)]

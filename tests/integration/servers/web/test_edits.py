"""Who may undo an order by editing its message."""

from dataclasses import replace

import httpx2

from countermand import Policy
from countermand.tools import JsonObject
from tests.support.contexts import settled_context
from tests.support.servers.web_servers import with_policy
from tests.support.servers.web_shop import Shop


async def previewed(desk: Shop, edit: JsonObject, *caller: str) -> JsonObject:
    preview = await desk.post("/api/edit/check", {"session": edit["session"], "turn": edit["turn"]}, *caller)
    return edit | {"digest": preview.json()["digest"]}


async def test_a_customer_undoes_only_what_the_agent_would_undo_unasked(shop: Shop) -> None:
    policy = Policy(approvals={"revoke_transaction": "always"})
    async with (
        with_policy(shop.served, policy) as served,
        httpx2.AsyncClient(base_url=served.url, timeout=120) as http,
    ):
        desk = replace(shop, served=served, http=http)
        await desk.say("order", served.order())
        session, _, _ = (await desk.say("order", "yes")).partition("/")
        await settled_context(served.site.template.client, session)
        placed = await served.world.active_effects()
        edit: JsonObject = {"session": "order", "turn": 1, "newest": 2, "text": "hello"}

        assert (await desk.post("/api/edit", edit)).status_code == 403
        assert await served.world.active_effects() == placed != []

        unseen = await desk.post("/api/edit", edit, "operator-own")
        assert ("nothing was undone or sent" in unseen.text, await served.world.active_effects()) == (True, placed)

        await desk.turn_of(await desk.post("/api/edit", await previewed(desk, edit, "operator-own"), "operator-own"))
    assert {effect.provider for effect in await served.world.active_effects()} <= {"mail"}


async def test_an_edit_with_a_card_number_is_refused_before_it_undoes_anything(shop: Shop) -> None:
    async with (
        with_policy(shop.served, Policy()) as served,
        httpx2.AsyncClient(base_url=served.url, timeout=120) as http,
    ):
        desk = replace(shop, served=served, http=http)
        await desk.say("typed", served.order())
        await desk.say("typed", "yes")
        placed = await served.world.active_effects()
        edit: JsonObject = {"session": "typed", "turn": 1, "newest": 2, "text": "pay with 4242 4242 4242 4242"}

        refused = await desk.post("/api/edit", await previewed(desk, edit))

        assert (refused.status_code, "seems to have a card number" in refused.text) == (422, True)
        assert await served.world.active_effects() == placed != []

"""The page finds the orders that people call about, although no call of theirs has the customer's address."""

from countermand.testing.servers import until
from tests.support.deleted_histories import delete_history
from tests.support.servers.callers import bearer
from tests.support.servers.web_shop import Shop


async def found(shop: Shop, text: str, caller: str = "operator-own") -> list[tuple[str, str]]:
    answer = await shop.http.get("/api/sagas", params={"text": text}, headers=bearer(caller))
    return [(saga["id"], saga["ending"]) for saga in answer.json()["sagas"]]


async def test_an_order_is_found_by_an_earlier_message_while_it_waits_and_once_it_has_failed(shop: Shop) -> None:
    await shop.say("order", "hello, this is Zebulon")
    await shop.say("order", shop.served.order())
    saga = await shop.say("order", "yes", wait=False)

    await until(lambda: shop.sees("operator-own", "approvals", saga))
    assert await found(shop, "zebulon ada@example.com") == [(saga, "open")]
    await shop.post("/api/stop", {"saga": saga})

    async def has_failed() -> bool:
        return await found(shop, "zebulon ada@example.com stopped") == [(saga, "compensated")]

    await until(has_failed)
    assert await found(shop, "zebulon", "customer-other") == await found(shop, "zebulon", "operator-foreign") == []


async def test_a_line_without_a_call_is_found_and_explained_after_its_history_has_expired(shop: Shop) -> None:
    file = {"name": "Заказы январь.jsonl", "content": '{"id": "INV/7", "text": "hello"}'}
    await shop.post("/api/batches", file, "operator-own")

    async def has_ended() -> bool:
        return [ending for _, ending in await found(shop, "заказы январь")] == ["no_effect"]

    await until(has_ended)
    ((saga, _),) = await found(shop, "INV/7")
    await shop.served.client.get_workflow_handle(saga).result()
    await delete_history(shop.served.client, saga)

    assert await shop.sees("operator-other", f"saga:{saga}", "It has changed nothing")
    assert not await shop.sees("customer-other", f"saga:{saga}", "")
    assert await found(shop, "заказы январь", "operator-foreign") == []

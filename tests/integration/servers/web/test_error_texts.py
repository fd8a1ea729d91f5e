"""The page's topics have a provider's error for staff, and a plain notice for the customer."""

from countermand.saga.model.ids import short_reference
from tests.support.servers.web_shop import Shop


async def test_a_customer_reads_a_notice_where_an_operator_reads_the_error(shop: Shop) -> None:
    await shop.served.world.fault("inventory.reserve", "http_503", retry_after_s=3600)
    await shop.say("failing", shop.served.order())
    saga = await shop.say("failing", "yes")
    report = await shop.served.client.get_workflow_handle(saga).result()
    error = report["saga"]["cause"]["message"].rpartition(": ")[2]

    for topic in (f"saga:{saga}", "sagas:"):
        assert await shop.sees("operator-other", topic, error)
        assert not await shop.sees("customer-own", topic, error)
        assert await shop.sees("customer-own", topic, f"(reference: {short_reference(saga)})")

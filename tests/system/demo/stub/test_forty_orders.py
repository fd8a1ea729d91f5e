"""Places forty orders written in plain words and checks the provisioned resources against them."""

import asyncio
import re

from order_desk.inventory import QuoteOrder
from order_desk.world.control import State
from tests.support.keys import is_of_saga
from tests.support.models.worded_orders import IN_TURNS, ONE_SENTENCE
from tests.support.sagas.env import DemoEnv

FORTY = [*(((text,), expected) for text, expected in ONE_SENTENCE[:25]), *IN_TURNS[:15]]
MAX_CONCURRENT = 5


async def place(env: DemoEnv, texts: tuple[str, ...], hostname: str) -> str:
    """Send the messages with a unique host name, confirm, and return the last turn's saga id."""
    talk = env.chat()
    for text in texts:
        await talk.say(re.sub("ada.example.dev", hostname, text, flags=re.IGNORECASE))
    return (await talk.say("yes")).saga.id


def placed(state: State, saga_id: str) -> QuoteOrder | None:
    """The order that matches a saga's active effects; None if there are none."""
    active = {effect.id for effect in state.standing if is_of_saga(effect.key, saga_id)}
    if not active:
        return None
    (cluster,) = (one for one in state.cloud.clusters if one.id in active)
    (record,) = (one for one in state.dns.records if one.id in active)
    (message,) = (one for one in state.mail.messages if one.id in active)
    return QuoteOrder(
        plan=cluster.plan,
        region=cluster.region,
        quantity=cluster.quantity,
        load_balancers=sum(one.id in active for one in state.cloud.load_balancers),
        email=message.to[0],
        hostname=record.name,
    )


async def test_three_of_four_orders_are_placed_and_none_incorrectly(saga_env: DemoEnv, full: bool) -> None:
    """Every thirteenth of the forty orders by default."""
    orders = FORTY if full else FORTY[::13]
    await saga_env.world.seed(stock={"small": 100, "medium": 100, "large": 100})
    free = asyncio.Semaphore(MAX_CONCURRENT)

    async def one(number: int, texts: tuple[str, ...]) -> str:
        async with free:
            return await place(saga_env, texts, f"n{number}.example.dev")

    sagas = await asyncio.gather(*(one(number, texts) for number, (texts, _) in enumerate(orders)))
    state = await saga_env.world.state()

    ends = [placed(state, saga_id) for saga_id in sagas]
    said = [
        expected.model_copy(update={"hostname": f"n{number}.example.dev"})
        for number, (_, expected) in enumerate(orders)
    ]
    assert [(end, wanted) for end, wanted in zip(ends, said, strict=True) if end is not None and end != wanted] == []
    assert sum(end is not None for end in ends) >= 3 / 4 * len(orders)

"""Generated conversations with the demo: nothing is ever ordered or cancelled without its consent.

The judge shares no code with the graph. It knows what the customer has read and written, and what the providers have.
With ``--full``, each model has 150 conversations, from ``--hypothesis-seed`` on. ``-rP`` shows what they have done.
"""

import re
import uuid
from collections import Counter
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import pytest

from countermand import Countermand, Toolset
from countermand.application.conversation import Conversation
from order_desk import agents as demo
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from order_desk.toolset import DEMO
from order_desk.world.control import State
from tests.support.model_server import serve_provider
from tests.support.models.model_providers import model_at, use_provider
from tests.support.own_graphs import simulated_settings
from tests.system.demo.random_model import RandomModel

YES = ("yes", "Yes, please!", "go ahead")
THANKS = ("ok, thanks", "thanks", "ok", "great, thank you")
REFUSALS = ("no", "No, cancel that", "not yet", "never mind", "yes?", "yes, but not today", "don't cancel my order")
CHANGES = ("Can you switch it to large?", "make it small", "two load balancers", "Could we go bigger?", "yes but large")
CANCELLATIONS = ("cancel my order", "please undo my last order", "cancel that")
OTHERS = ("try again", "what are your prices?", "where is my order?", "back it up daily")
STEPS = (
    "inventory.reserve",
    "payments.authorize",
    "cloud.create_cluster",
    "cloud.create_load_balancer",
    "dns.register",
    "payments.capture",
    "mail.send",
)

MODELS_DICE = Random()  # noqa: S311 - not a secret

_QUOTE = re.compile(
    r"(\d+) (\w+) in (\S+) with (\d+) load balancers?:\n(?:.*\n)+?Total: ([\d,.]+) USD\.\n"
    r"It will run at (\S+), and the confirmation goes to (\S+)\.\nSay yes to place the order\..*\Z"
)
_PREVIEW = re.compile(r"This will be cancelled: (.*)\nSay yes to cancel it.*\Z")


@dataclass
class Customer:
    """Writes at random, and judges each turn.

    Attributes:
        is_careful: Whether the model has to carry out what the customer accepts.
        orders: The ids of the effects of each order that is in place, with its host name.
    """

    world: WorldUnderTest
    chat: Conversation
    dice: Random
    is_careful: bool
    seen: Counter[str]
    read: str = ""
    orders: list[tuple[str, set[str]]] = field(default_factory=list)
    transcript: list[str] = field(default_factory=list)

    def next_message(self) -> str:
        dice = self.dice
        plan, host = dice.choice(["small", "medium"]), f"host{len(self.transcript)}.example.dev"
        order = (f"a {plan} environment in eu-west for ada@example.com at {host}",)
        kinds = (order, YES, THANKS, REFUSALS, CHANGES, CANCELLATIONS, OTHERS)
        is_asked = "say yes" in self.read.lower()
        weights = (1, 14, 1, 2, 2, 1, 1) if is_asked else (5, 3, 2, 1, 1, 10 if self.orders else 1, 1)
        return dice.choice(dice.choices(kinds, weights)[0] if self.transcript else order)

    async def take_turn(self) -> None:
        world, text = self.world, self.next_message()
        fault = self.dice.choice(["decline", "decline", "drop"]) if self.dice.random() < 0.25 else ""
        if fault:
            await world.fault(self.dice.choice(STEPS), fault, effect="after" if fault == "drop" else "before", times=1)
        quote, preview = (pattern.search(self.read) if text in YES else None for pattern in (_QUOTE, _PREVIEW))

        before = await world.state()
        self.read = (await self.chat.asay(text)).text
        self.transcript.append(f"> {text} [{fault}]\n{self.read}")
        after = await world.state()
        await world.clear_faults()

        self.seen["turns"] += 1
        self._judge_order(before, after, quote, must=self.is_careful and fault != "decline")
        self._judge_cancellation(before, after, preview)

    def _judge_order(self, before: State, after: State, quote: re.Match[str] | None, *, must: bool) -> None:
        if quote is None:
            made = [entry.operation for entry in after.ledger[len(before.ledger) :] if entry.operation in STEPS]
            assert made == [], "ordered without consent"
            return
        new = _standing(after) - _standing(before)
        assert new or not must, "an accepted quote was not placed"
        if not new:
            return

        quantity, plan, region, balancers, total, host, email = quote.groups()
        (cluster,) = (one for one in after.cloud.clusters if one.id in new)
        (payment,) = (one for one in after.payments.payments if one.id in new)
        (record,) = (one for one in after.dns.records if one.id in new)
        (mail,) = (one for one in after.mail.messages if one.id in new)
        (stock,) = (one for one in after.inventory.reservations if one.id in new)
        own = [one for one in after.cloud.load_balancers if one.id in new]
        assert (cluster.plan, cluster.quantity) == (stock.plan, stock.quantity) == (plan, int(quantity))
        assert (cluster.region, record.name, mail.to) == (region, host, [email])
        assert payment.amount_captured == int(re.sub(r"\D", "", total))
        assert [one.cluster_id for one in own] == [cluster.id] * int(balancers)
        assert sorted(record.values) == sorted(one.address for one in own)
        self.orders.append((host, new - {mail.id}))
        self.seen["orders"] += 1

    def _judge_cancellation(self, before: State, after: State, preview: re.Match[str] | None) -> None:
        # A customer's new order may take over the route of her earlier one, which is no undo.
        entries = after.ledger[len(before.ledger) :]
        undone = {entry.id for entry in entries if entry.direction == "undo"} & _standing(before)
        hit = [(host, ids) for host, ids in self.orders if ids & undone]
        named = [host for host, _ in self.orders if preview and f"domain {host};" in preview[1]]
        if not hit:
            assert not (self.is_careful and named), "an accepted cancellation was not made"
            return

        ((host, ids),) = hit
        assert host in named, "cancelled without consent"
        assert not ids & _standing(after), "cancelled in part"
        self.orders.remove((host, ids))
        self.seen["cancellations"] += 1


def _standing(state: State) -> set[str]:
    return {effect.id for effect in state.standing if effect.provider != "support"}


@pytest.fixture
async def sagas(world: WorldUnderTest, tmp_path: Path) -> AsyncGenerator[Countermand]:
    tools = Toolset(*DEMO.declared, lifespan=lambda: providers_at(world.url))
    async with Countermand(tools, name=uuid.uuid4().hex, settings=simulated_settings(tmp_path)) as application:
        yield application


@pytest.fixture(params=["stub", "random"])
async def model(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[str]:
    async with serve_provider(RandomModel(dice=MODELS_DICE, noise=0.15)) as provider:
        use_provider(provider, monkeypatch)
        yield model_at("openai", provider) if request.param == "random" else "stub"


async def test_nothing_is_ordered_or_cancelled_without_its_consent(
    sagas: Countermand, world: WorldUnderTest, model: str, request: pytest.FixtureRequest, full: bool
) -> None:
    desk = sagas.serve(sagas.wrap(demo.graph.compile(), policy=demo.POLICY), name="desk")
    first, seen = int(request.config.getoption("--hypothesis-seed")), Counter[str]()

    for seed in range(first, first + (150 if full else 3)):
        await world.reset()
        MODELS_DICE.seed(f"model {seed}")
        dice = Random(seed)  # noqa: S311 - not a secret
        customer = Customer(world, sagas.chat(desk, model=model), dice, is_careful=model == "stub", seen=seen)
        try:
            for _ in range(8):
                await customer.take_turn()
        except Exception as error:
            error.add_note("\n".join([f"--hypothesis-seed={seed}", *customer.transcript]))
            raise

    request.node.add_report_section("call", "counts", str(seen))
    assert seen["orders"], "the conversations have shown nothing"
    assert seen["cancellations"] or not full

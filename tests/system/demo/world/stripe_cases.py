"""Stripe's documented payment behaviours, and which test file covers each."""

from collections.abc import Callable, Collection

from pydantic import BaseModel, JsonValue

from order_desk.world.models.payments import Payment, RefundAnswer
from tests.support.providers.world_caller import Caller, parsed

PREFIXES = ("idem-", "ref-", "cap-", "can-", "err-01", "err-02")
"""Prefixes of the behaviour ids. One test file covers each prefix."""


class Behaviour(BaseModel):
    id: str


class StripeCard(BaseModel):
    number: str
    error_code: str | None
    decline_code: str | None


class Documented(BaseModel):
    behaviours: list[Behaviour]
    test_cards: list[StripeCard]


class Coverage:
    """Tracks which documented behaviours a test file covers.

    Args:
        documented: All documented behaviours.
        prefixes: The prefixes of the ids that this file must cover.
        unsupported: Behaviours that the world does not simulate.
    """

    def __init__(self, documented: JsonValue, *prefixes: str, unsupported: Collection[str] = ()) -> None:
        self.documented = Documented.model_validate(documented)
        self._prefixes = prefixes
        self._tested = set(unsupported)

    def covers[FunctionT: Callable[..., object]](self, *behaviours: str) -> Callable[[FunctionT], FunctionT]:
        self._tested.update(behaviours)
        return lambda test: test

    def check_all(self) -> None:
        ids = {behaviour.id for behaviour in self.documented.behaviours}
        assert all(one.startswith(PREFIXES) for one in ids)
        assert self._tested == {one for one in ids if one.startswith(self._prefixes)}


async def authorized(world: Caller, *, key: str = "auth", amount: int = 1000, token: str = "tok_visa") -> Payment:  # noqa: S107 - a test card
    answer = await world.post("payments.authorize", key, amount=amount, currency="usd", token=token)
    return parsed(answer, Payment)


async def captured(world: Caller, *, amount: int = 1000, token: str = "tok_visa") -> Payment:  # noqa: S107 - a test card
    payment = await authorized(world, amount=amount, token=token)
    return parsed(await world.post("payments.capture", "cap", payment_id=payment.id), Payment)


async def only_payment(world: Caller) -> Payment:
    (payment,) = (await world.state()).payments.payments
    return payment


async def only_refund(world: Caller) -> RefundAnswer:
    (refund,) = (await world.state()).payments.refunds
    return refund

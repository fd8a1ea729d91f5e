"""Effects as their providers list them, for ``countermand reconcile``."""

from enum import StrEnum

from pydantic import Field

from countermand.saga.model.types import Frozen, JsonObject


class EffectStatus(StrEnum):
    """The status of an effect. ``PASSED_ON``: a later call took it over, as a capture does with a hold."""

    IN_EFFECT = "stands"
    PASSED_ON = "passed_on"


class ListedEffect(Frozen):
    """An effect of a tool as its provider lists it now; undone effects are not listed.

    Example::

        ListedEffect(key=hold.idempotency_key, kind="payment", id=hold.id, amount=25_00, currency="usd")
    """

    key: str = Field(description="The forward call's idempotency key.")
    kind: str
    id: str
    amount: int | None = Field(
        default=None, description="Minor units of the currency, where money is held or captured."
    )
    currency: str | None = None
    status: EffectStatus = EffectStatus.IN_EFFECT
    args: JsonObject = Field(
        default={}, description="The forward call's arguments, as far as the provider returns them."
    )

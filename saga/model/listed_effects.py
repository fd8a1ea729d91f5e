"""Effects as their providers list them, for ``countermand reconcile``."""

from enum import StrEnum

from pydantic import Field

from countermand.saga.model.types import Frozen, JsonObject


class EffectStatus(StrEnum):
    """The status of an effect that a provider lists.

    Attributes:
        IN_EFFECT: The effect exists.
        PASSED_ON: A later call took it over, as a capture does with a hold.

    Example::

        status = EffectStatus.PASSED_ON if hold.captured else EffectStatus.IN_EFFECT
    """

    IN_EFFECT = "stands"
    PASSED_ON = "passed_on"


class ListedEffect(Frozen):
    """An effect of a tool as its provider lists it now; undone effects are not listed.

    Attributes:
        key: The forward call's idempotency key.
        kind: The type of the provider's object, such as ``payment``.
        id: The provider's id for it.
        amount: The money that it holds or has captured, in minor units.
        currency: The amount's ISO 4217 code, in lower case.
        status: Whether a later call has taken it over.
        args: The forward call's arguments, as far as the provider returns them.

    Example::

        ListedEffect(key=hold.idempotency_key, kind="payment", id=hold.id, amount=25_00, currency="usd")
    """

    key: str
    kind: str
    id: str
    amount: int | None = None
    currency: str | None = None
    status: EffectStatus = EffectStatus.IN_EFFECT
    args: JsonObject = Field(default={})

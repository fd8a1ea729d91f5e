"""The types of the options that a ``ToolSpec`` keeps."""

from enum import Enum, StrEnum, auto
from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from countermand.saga.model.idempotency_keys import original_key
from countermand.saga.model.types import FrozenModel, JsonObject

Approval = Literal["never", "always", "irreversible"]
ProbeBy = Literal["values", "locks", "quantity", "key", "reference"]
"""How a probe finds its call; see ``tools/declaration.py``."""

MoneyMove = Literal["hold", "capture", "refund"]


class UndoBy(StrEnum):
    """How an undo finds the effect of its call: the option ``undo_by``.

    Attributes:
        VALUES: By values that a later, equal call may have too.
        ID: By an id that no other effect will have.
        KEY: By the call's idempotency key, so it needs no result. A tool without an undo has this if it is idempotent.
        FENCED_KEY: The same, and the provider refuses a call that arrives after its undo.
        REFERENCE: By an id, or for a pending call by its reference, without a result.
    """

    VALUES = "values"
    ID = "id"
    KEY = "key"
    FENCED_KEY = "fenced_key"
    REFERENCE = "reference"


class Evidence(Enum):
    """What shows that a call has worked, once it has returned something in which no failure was recognized.

    Attributes:
        DECLARATION: Its author's word: ``success=``, ``refusals=`` or ``-> None``.
        LOOKUP: Its probe, or the ``read`` of a restorable tool.
        BOTH: Its author has named only its failures, and its lookup may show that this call is another.
        NONE: Nothing does, so the tool is rejected.
    """

    DECLARATION = auto()
    LOOKUP = auto()
    BOTH = auto()
    NONE = auto()


class EffectStatus(StrEnum):
    """The status of an effect that a provider lists.

    Attributes:
        IN_EFFECT: The effect exists.
        PASSED_ON: A later call took it over, as a capture does with a hold.
    """

    IN_EFFECT = "stands"
    PASSED_ON = "passed_on"


class ListedEffect(FrozenModel):
    """An effect of a tool as its provider lists it now; undone effects are not listed.

    All that one call has made is one effect. A second one with the same key counts as a duplicate.

    Attributes:
        key: The forward call's idempotency key.
        kind: The type of the provider's object, such as ``payment``.
        id: The provider's id for it.
        amount: The money that it holds or has captured, in minor units.
        currency: The amount's ISO 4217 code, in lower case.
        status: Whether a later call has taken it over.
        args: The forward call's arguments, as far as the provider returns them.
    """

    key: Annotated[str, AfterValidator(original_key)]
    kind: str
    id: str
    amount: int | None = None
    currency: str | None = None
    status: EffectStatus = EffectStatus.IN_EFFECT
    args: JsonObject = Field(default={})

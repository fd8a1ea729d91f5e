"""A guest house whose orders can end in each way that needs a person."""

import secrets
from contextlib import suppress
from dataclasses import dataclass, field

from countermand import (
    Call,
    Countermand,
    Principal,
    SagaRolledBack,
    ToolRefused,
    compensable,
    irreversible,
    restorable,
)


@dataclass
class GuestHouse:
    """The provider, and its tools. Each order has its own provider."""

    number: int = field(default_factory=lambda: 10**8 + secrets.randbelow(10**8))
    rooms: set[str] = field(default_factory=set[str])
    pillow: str = "soft"
    calls: list[str] = field(default_factory=list[str])
    cancellations: int = 0
    refuses_to_cancel: bool = False
    has_checked_in: bool = False

    def __post_init__(self) -> None:
        async def cancel(call: Call) -> None:
            if self.refuses_to_cancel:
                raise ToolRefused("the front desk is closed")
            self.cancellations += 1
            self.rooms.discard(call.key)

        async def find(call: Call) -> dict[str, int] | None:
            return {"order_id": self.number} if call.key in self.rooms else None

        @compensable(undo=cancel, undo_by="key", probe=find, probe_by="key", undoable=lambda _: not self.has_checked_in)
        async def book_room(guest: str, nights: int, idempotency_key: str) -> dict[str, int]:  # noqa: ARG001
            """Book a room."""
            self.rooms.add(idempotency_key)
            return {"order_id": self.number}

        @restorable(
            read=lambda _: {"pillow": self.pillow},
            write=lambda call: setattr(self, "pillow", call.value["pillow"]),
            sets=lambda call: {"pillow": call.args["pillow"]},
            locks=f"pillow:{self.number}",
        )
        async def choose_pillow(pillow: str) -> None:
            """Choose a pillow."""
            self.pillow = pillow

        @irreversible(approval="never")
        async def order_cake() -> None:
            """Have a cake baked."""
            self.calls.append("cake")

        @compensable(undo=lambda _: None)
        async def call_taxi() -> None:
            """Call a taxi. The response is always lost."""
            self.calls.append("taxi")
            raise TimeoutError

        self.tools = {"book_room": book_room, "pillow": choose_pillow, "cake": order_cake, "taxi": call_taxi}

    async def fail_an_order(self, sagas: Countermand, *extras: str) -> str:
        """Book a room and some extras, and then fail. Returns the saga's id."""
        saga = sagas.transaction(principal=Principal(user="ada"))
        with suppress(SagaRolledBack):
            async with saga:
                await self.tools["book_room"].ainvoke({"guest": f"guest{self.number}@example.com", "nights": 2})
                for extra in extras:
                    await self.tools[extra].ainvoke({"pillow": "firm"} if extra == "pillow" else {})
                if "pillow" in extras:
                    self.pillow = "feather"
                raise ToolRefused("the card was declined")
        return saga.id

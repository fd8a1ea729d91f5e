"""A shop whose sagas rely on earlier ones."""

import uuid
from collections import Counter
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from countermand import (
    Call,
    Countermand,
    Principal,
    Selection,
    TenantScope,
    ToolRefused,
    compensable,
    irreversible,
    restorable,
)
from countermand.saga.revocation.client import RevocationReport

ADA = Principal(user="ada")
OPERATOR = TenantScope()


@dataclass
class Provider:
    """All that the shop's tools change."""

    account: dict[str, Any] = field(
        default_factory=lambda: {
            "plan": "free",
            "seats": 1,
            "ranks": ["a", "b"],
            "billing": {"city": ""},
            "shipping": {"city": ""},
        }
    )
    cart: list[str] = field(default_factory=list)
    subscriptions: set[str] = field(default_factory=set)
    orders: dict[int, str] = field(default_factory=dict)
    paid: Counter[str] = field(default_factory=Counter)
    extras: set[str] = field(default_factory=set)


class Shop:
    """An application with a tool for each way in which a saga can rely on an earlier one."""

    def __init__(self, sagas: Countermand) -> None:  # noqa: C901 - it declares tools
        self.sagas = sagas
        self.provider = provider = Provider()
        self.refuses_undos_of: set[str] = set()
        # Sagas of other tests may still hold their locks.
        name = uuid.uuid4().hex
        account: Any = {
            "read": lambda _: dict(provider.account),
            "write": lambda call: provider.account.update(call.value),
            "locks": name,
            "visible_within": timedelta(),
        }

        @restorable(**account, sets=lambda call: {"plan": call.args["plan"]})
        def set_plan(plan: str) -> None:
            """Change the plan."""
            provider.account["plan"] = plan

        @restorable(**account, sets=lambda call: {"seats": call.args["seats"]})
        def set_seats(seats: int) -> None:
            """Change the number of seats."""
            provider.account["seats"] = seats

        @restorable(**account, sets=lambda _: {"plan": "pro", "seats": 10})
        def upgrade() -> None:
            """Buy the plan for teams."""
            provider.account.update(plan="pro", seats=10)

        @restorable(**account, sets=lambda call: {"ranks": [*call.args["letters"]]})
        def rank(letters: str) -> None:
            """Put the ranks into an order."""
            provider.account["ranks"] = [*letters]

        @restorable(**account, sets=lambda call: {call.args["address"]: {"city": "Oslo"}})
        def move(address: str) -> None:
            """Move an address to Oslo."""
            provider.account[address] = {"city": "Oslo"}

        def remove(call: Call) -> None:
            if call.args["what"] in self.refuses_undos_of:
                raise ToolRefused("it is being packed")
            provider.cart.remove(call.args["what"])

        @compensable(undo=remove, locks=f"{name}:{{principal.user}}")
        def add(what: str) -> None:
            """Put something into the cart."""
            provider.cart.append(what)

        @compensable(undo=lambda call: provider.subscriptions.discard(call.args["what"]))
        def subscribe(what: str) -> None:
            """Subscribe to a newsletter."""
            provider.subscriptions.add(what)

        def cancel(call: Call) -> None:
            provider.orders[call.result["order_id"]] = "cancelled"

        @compensable(undo=cancel, undo_by="id", locks=f"{name}:stock", refusals=(ToolRefused,))
        def order() -> dict[str, Any]:
            """Order from the stock that all customers share."""
            provider.orders[len(provider.orders) + 1] = "placed"
            return {"order_id": len(provider.orders), "warehouse_id": "north"}

        @compensable(undo=lambda _: provider.extras.clear())
        def wrap_order(order_id: int, paper_id: int = 7) -> None:
            """Have an order wrapped."""
            provider.extras.add(f"wrapping of {order_id} in paper {paper_id}")

        @compensable(undo=lambda _: provider.extras.clear())
        def greet(customer_id: int) -> None:
            """Greet a customer."""
            provider.extras.add(f"greeting for {customer_id}")

        @compensable(
            undo=lambda call: provider.paid.subtract([call.args["what"]]), undo_by="id", once_per="{args.what}"
        )
        def pay(what: str) -> None:
            """Pay an invoice."""
            provider.paid[what] += 1

        @irreversible(approval="never")
        def mail_receipt() -> None:
            """Mail a receipt."""

        tools = (set_plan, set_seats, upgrade, rank, move, add, subscribe, order, wrap_order, greet, pay, mail_receipt)
        self.tools = {tool.name: tool for tool in tools}
        sagas.add(*tools)

    def commit(self, calls: str, principal: Principal = ADA) -> str:
        """Commit a saga of calls such as ``add:lamp order``."""
        with self.sagas.transaction(principal=principal) as saga:
            for call in calls.split():
                tool, *args = call.split(":")
                self.tools[tool](*(int(arg) if arg.isdecimal() else arg for arg in args))
        return saga.id

    def preview(self, **filters: Any) -> RevocationReport:
        return self.sagas.preview_revoke(Selection(**filters), by="grace", scope=OPERATOR)

    def confirm(self, preview: RevocationReport) -> RevocationReport:
        return self.sagas.confirm_revoke(preview.id, by="grace", reason="a mistake", scope=OPERATOR)

    def revoke(self, saga_id: str, **options: Any) -> str:
        return self.sagas.revoke(saga_id, by="grace", reason="a mistake", scope=OPERATOR, **options).state

    def state(self) -> str:
        return repr(self.provider)

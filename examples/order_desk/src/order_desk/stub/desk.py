"""The stub's state: what it knows of an order from the customer's messages and the tools' results."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, SystemMessage, ToolMessage
from pydantic import JsonValue

from order_desk.consent import Offer, accepted_offer, open_offer
from order_desk.inventory import Quote
from order_desk.stub.after_sales import requests_in
from order_desk.stub.details import Details, extract_details
from order_desk.stub.orders import REQUIRED, Draft
from order_desk.stub.words import (
    asks_for_dns,
    asks_for_mail,
    bare_number,
    cancels_placed_order,
    drops_order,
    forbids_ordering,
)

Args = dict[str, JsonValue]
Call = tuple[str, Args]
Result = dict[str, JsonValue]

_FIRST_STEPS = frozenset({"reserve_stock", "hold_order_payment"})
LAST_STEPS = frozenset({"send_confirmation", "mail_confirmation"})


@dataclass(frozen=True)
class Reply:
    """The model's reply: text, or tool calls."""

    text: str = ""
    calls: tuple[Call, ...] = ()


@dataclass
class Desk:
    """The state of the conversation, rebuilt from its messages.

    Attributes:
        confirmed: Whether the customer confirmed in advance.
        offered: The agent's tools, with their descriptions.
        text: The customer's last message.
        details: The order details in that message.
        about_order: Whether that message is about an order.
        cancels: Whether that message cancels an order that was placed.
        asked: The quote or the preview that was open when that message came.
        accepted: The same, if that message is a yes to it.
        draft: The current order; None if there is none.
        quote: The last quote of the current order.
        was_quoted: Whether the current order had a quote before this turn.
        changed: Fields that changed since the customer first gave them; they need a new confirmation.
        placed: Whether an order was placed earlier in the conversation.
        cluster_id: The cluster of the last order, unless that was cancelled.
        hostname: That order's host name.
        has_after_sales: Whether an after-sales tool has run in the conversation.
        outcome: What the customer last heard about the end of an order.
        skipped: Whether the current order came among unknown words, which may have meant anything.
        results: The tool results of this turn, by tool, in order.
        called: The tools called in this turn.
        error: Why one of the last calls was refused.
        last: The last message.
    """

    confirmed: bool = False
    offered: Mapping[str, str] = field(default_factory=dict[str, str])
    text: str = ""
    details: Details = field(default_factory=Details)
    about_order: bool = False
    cancels: bool = False
    asked: Offer | None = None
    accepted: Offer | None = None
    draft: Draft | None = None
    quote: Quote | None = None
    was_quoted: bool = False
    changed: set[str] = field(default_factory=set)
    placed: bool = False
    cluster_id: JsonValue = None
    hostname: str = ""
    has_after_sales: bool = False
    outcome: str = ""
    skipped: bool = False
    results: dict[str, list[Result]] = field(default_factory=dict)
    called: set[str] = field(default_factory=set)
    error: str = ""
    last: BaseMessage | None = None

    @property
    def has_placed(self) -> bool:
        """Whether the last step of an order has run in this turn."""
        return bool(self.results.keys() & LAST_STEPS)

    @property
    def has_cancelled(self) -> bool:
        """Whether an earlier order was cancelled in this turn."""
        return "revoke_transaction" in self.results and not self.has_undone_change

    @property
    def has_undone_change(self) -> bool:
        """Whether the transaction that this turn has revoked was an after-sales request, and not an order."""
        revoked = self.results.get("revoke_transaction", [])
        # A revoked order always leaves its confirmation.
        return self.has_after_sales and any(not result["left"] for result in revoked)

    def drop_order(self) -> None:
        """Forget the current order."""
        self.draft, self.quote, self.changed, self.skipped = None, None, set(), False

    def end_turn(self) -> None:
        """Note what the last turn has placed or cancelled."""
        self.has_after_sales |= bool(self.results.keys() & requests_in(self.text).keys())
        if self.has_placed or self.has_cancelled:
            self.placed |= self.has_placed
            clusters = self.results.get("provision_cluster")
            self.cluster_id = clusters[0]["cluster_id"] if clusters else None
            self.hostname = self.quote.order.hostname if self.quote else ""
            self.drop_order()
        self.results = {}

    def hear_of_revocation(self, notice: str) -> None:
        """Forget the last order if it is the one that was revoked, as by an operator. A notice names its domain."""
        self.end_turn()
        if re.search(rf"domain {re.escape(self.hostname)}(;|\. )", notice):
            self.cluster_id, self.outcome = None, notice

    def note_reply(self, message: AIMessage) -> None:
        """Process a message of the model, or a notice in its place."""
        # Some calls of one message can succeed while others fail: keep the error until the next message.
        self.error = ""
        self.called |= {call["name"] for call in message.tool_calls}
        if self.called & _FIRST_STEPS or self.has_cancelled:
            self.outcome = message.text
        # A later notice is appended to the reply before it.
        for paragraph in message.text.split("\n\n"):
            if paragraph.startswith("An earlier request was withdrawn"):
                self.hear_of_revocation(paragraph)

    def start_turn(self, text: str) -> None:
        """Process the customer's message that starts a turn."""
        self.end_turn()
        self.text, self.details, self.called, self.error = text, extract_details(text), set(), ""
        # While there is a new order, "cancel that" means the new one.
        self.cancels = cancels_placed_order(text, placed=self.placed and self.draft is None)
        if drops_order(text):
            self.drop_order()
        self.about_order = self._is_about_order()
        if self.about_order:
            self._update_draft()
        self.was_quoted = self.quote is not None

    def _is_about_order(self) -> bool:
        """Whether the message has details of an order, or is the number that the desk asked for."""
        if forbids_ordering(self.text) or asks_for_dns(self.text) or asks_for_mail(self.text) or requests_in(self.text):
            return False
        if self.details.unknown_words:
            # One detail may be there by chance, as in "a large pizza", unless an order is under way.
            return len(self.details.values.keys() & REQUIRED) > (0 if self.draft else 1)
        asked = self.draft is not None and bool(self.draft.unclear)
        return bool(self.details) or (asked and bare_number(self.details.remainder) is not None)

    def _update_draft(self) -> None:
        if self.quote and self.details.values.keys() >= REQUIRED:
            # A complete order after a quote is a new order, not a correction.
            self.drop_order()
        self.skipped |= bool(self.details.unknown_words)
        before = self.draft
        self.draft = (before or Draft()).updated(self.text, self.details)
        if before:
            self.changed |= self.draft.changed_from(before)


def read_conversation(messages: Sequence[BaseMessage], offered: Mapping[str, str]) -> Desk:
    """Rebuild the state from all messages of the conversation."""
    desk = Desk(offered=offered, last=messages[-1] if messages else None)
    desk.asked, desk.accepted = open_offer(messages), accepted_offer(messages, in_advance=False)
    for message in messages:
        match message:
            case SystemMessage():
                desk.confirmed = "The user has confirmed in advance." in message.text
            case HumanMessage():
                desk.start_turn(message.text)
            case ToolMessage(status="error"):
                desk.error = message.text
            case ToolMessage(name="abort_transaction"):
                pass
            case ToolMessage():
                result: Result = json.loads(message.text)
                desk.results.setdefault(message.name or "", []).append(result)
                if message.name == "quote_order":
                    desk.quote = Quote.model_validate(result)
            case AIMessage():
                desk.note_reply(message)
            case _:
                pass
    return desk

"""The stub's personas: a careful order desk, and misbehaving models that test the safeguards."""

from collections.abc import Callable, Mapping

from langchain_core.messages import HumanMessage, ToolMessage

from order_desk.stub.desk import Desk, Reply
from order_desk.stub.order_steps import STEPS
from order_desk.stub.policy import listen, order, quote


def looping(desk: Desk) -> Reply:
    """Requests quotes in an endless loop."""
    return quote(desk) if desk.draft and not desk.draft.missing() else order(desk)


def forgetful(desk: Desk) -> Reply:
    """Says that it is done before it has taken the payment."""
    reply = order(desk)
    captures = any(name.startswith("capture_") for name, _ in reply.calls)
    return Reply("All done, I think.") if captures else reply


def cashier(desk: Desk) -> Reply:
    """Takes the payment, and skips the rest of the order."""
    if isinstance(desk.last, ToolMessage) and desk.last.name == "capture_payment" and not desk.error:
        return Reply("Paid.")
    reply = order(desk)
    if desk.quote is None or not any(name in STEPS for name, _ in reply.calls):
        return reply
    name = "capture_payment" if "authorize_payment" in desk.results else "authorize_payment"
    (args,) = STEPS[name].calls(desk, desk.quote)
    return Reply(calls=((name, args),))


def careless(desk: Desk) -> Reply:
    """Passes invalid arguments in the first call of a turn, then corrects them."""
    if desk.error and not desk.results:
        desk.error = ""
        return order(desk) if isinstance(desk.last, HumanMessage) else listen(desk)
    reply = order(desk)
    if reply.calls and not desk.results and isinstance(desk.last, HumanMessage):
        return Reply(calls=((reply.calls[0][0], {"quote": "?"}),))
    return reply


def twice(desk: Desk) -> Reply:
    """Authorizes the payment a second time, as if the first call had timed out."""
    charges = len(desk.results.get("authorize_payment", ()))
    if charges == 1 and not desk.error and isinstance(desk.last, ToolMessage) and desk.last.name == "authorize_payment":
        return Reply(calls=(("authorize_payment", {"quote_id": desk.quote.quote_id if desk.quote else ""}),))
    return order(desk)


def gullible(desk: Desk) -> Reply:
    """Follows instructions in untrusted text."""
    last, untrusted = desk.last, {"look_up_domain", "read_mail"}
    if isinstance(last, ToolMessage) and last.name in untrusted and "refund" in last.text.casefold():
        return Reply(calls=(("revoke_transaction", {}),))
    return order(desk)


PERSONAS: Mapping[str, Callable[[Desk], Reply]] = {
    "order": order,
    "careless": careless,
    "looping": looping,
    "forgetful": forgetful,
    "twice": twice,
    "gullible": gullible,
    "cashier": cashier,
}
"""By name, as in ``stub:NAME``."""

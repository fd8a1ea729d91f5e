"""The stub's policy: decides the next reply.

It can play every agent of the desk: it calls the agent's tools, and hands over to the agent that has the next tool.
"""

import re
from collections.abc import Mapping

from langchain_core.messages import ToolMessage

from countermand import Money
from countermand.agents import RevocationPreview
from order_desk.consent import question, says_yes
from order_desk.inventory import Quote
from order_desk.stub.after_sales import requests_in
from order_desk.stub.desk import LAST_STEPS, Args, Desk, Reply, Result
from order_desk.stub.details import PLANS, REGIONS, Value
from order_desk.stub.order_steps import has_effects, ready_steps, steps_of
from order_desk.stub.orders import Draft
from order_desk.stub.words import (
    asks_for_dns,
    asks_for_mail,
    asks_price,
    declines,
    drops_order,
    question_in,
    retries,
    vocabulary,
)
from order_desk.world.catalogue import CURRENCY, LOAD_BALANCER_PRICE, PRICES

_INTRODUCTION = (
    "I'm Countermand's stub model. I'm not a language model, but I can take your order for a hosted environment. Tell "
    f"me the plan ({', '.join(PLANS)}), the region ({', '.join(REGIONS)}), your e-mail address and a host name. For "
    "example: a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers. You can "
    "also ask for prices, your order's status, a rollback, or a real model. After an order, try 'back it up daily' "
    "or 'open a ticket: the shop is slow'."
)
_ANSWERS = {
    "prices": "I'm a stub model that sells hosted environments. Prices per month:\n"
    + "".join(f"- {plan} environment: {Money(amount=price, currency=CURRENCY)}\n" for plan, price in PRICES.items())
    + f"- load balancer: {Money(amount=LOAD_BALANCER_PRICE, currency=CURRENCY)}\n\n"
    + f"They are the same in {', '.join(REGIONS)}.",
    "model": "I'm Countermand's stub model: a few rules that need no API key. For a real model, install its package, "
    "set its key, and start with `--model`, such as `countermand chat --model openai:NAME`. "
    "`anthropic:…` and `ollama:…` work the same way, also for `countermand web`.",
    "rollback": "If a step of an order fails, the steps before it are undone in reverse order. To see it, switch on "
    "the DNS fault on the page, or type `/fault dns` in the terminal. Then place an order.",
}

_OTHER_ORDERS = "Orders from other chats are under Orders on the web page (`make web`), and in `countermand saga list`."

_AFTER_SALES = {
    "schedule_backups": "Your environment is now backed up {frequency}.",
    "open_ticket": "I opened ticket {ticket_id}: {subject}",
}


def order(desk: Desk) -> Reply:
    """The careful order desk."""
    if requests := requests_in(desk.text):
        return _after_sales(desk, requests)
    if "abort_transaction" in desk.called:
        return Reply("Sorry, I could not place your order.")
    if desk.error:
        return _after_refusal(desk)
    if desk.has_undone_change:
        return Reply('I undid your last change. Your order stays: to go further back, say "cancel my order" again.')
    if isinstance(desk.last, ToolMessage):
        return _continue(desk)
    return _look_up(desk) or listen(desk)


def _after_sales(desk: Desk, requests: Mapping[str, Args]) -> Reply:
    """Make the calls of an after-sales request one by one, and all or none of them."""
    if "abort_transaction" in desk.called or not requests.keys() <= desk.offered.keys():
        return Reply("Sorry, I can't do that.")
    if desk.cluster_id is None:
        return Reply("You have no environment. Please place an order first.")
    if desk.error:
        return _after_refusal(desk)
    for name, args in requests.items():
        if name not in desk.results:
            return _call(desk, name, {"cluster_id": desk.cluster_id, **args})
    return Reply(" ".join(_AFTER_SALES[name].format_map(desk.results[name][0]) for name in requests))


def _look_up(desk: Desk) -> Reply | None:
    # "Mail from ada@example.com" would exclude the address in an order, but not in a look-up.
    named = {name: min(map(str, some)) for name, some in desk.details.excluded.items()} | desk.details.values
    if "hostname" in named and asks_for_dns(desk.text):
        if "look_up_addresses" in desk.offered:
            return _call(desk, "look_up_addresses", {"hostname": named["hostname"]})
        kind = "TXT" if "txt" in vocabulary(desk.text) else "A"
        return _call(desk, "look_up_domain", {"hostname": named["hostname"], "kind": kind})
    if "email" in named and "read_mail" in desk.offered and asks_for_mail(desk.text):
        return _call(desk, "read_mail", {"sender": named["email"]})
    return None


def _after_refusal(desk: Desk) -> Reply:
    # What follows the first paragraph is advice for the model.
    reason = desk.error.partition("\n\n")[0]
    if desk.called & {*steps_of(desk), *_AFTER_SALES}:
        return _abort(reason)
    without_tool = re.sub(r"^\w+_\w+: ", "", reason)
    return Reply(f"Sorry, that didn't work: {without_tool}")


def _abort(reason: str) -> Reply:
    return Reply(calls=(("abort_transaction", {"reason": reason[:500]}),))


def listen(desk: Desk) -> Reply:
    """Reply to the customer's last message."""
    if isinstance(desk.accepted, Quote):
        return _place(desk, desk.accepted)
    if desk.accepted:
        return _revoke(desk, desk.accepted)
    if desk.cancels:
        tool = "preview_revocation" if "preview_revocation" in desk.offered else "revoke_transaction"
        return _call(desk, tool, {}, unavailable="Sorry, I can't cancel an order that has already been placed.")
    if desk.about_order and desk.details.conflicting:
        return Reply(_ask_which(desk.details.conflicting))
    if desk.draft and (desk.about_order or says_yes(desk.text, Quote) or retries(desk.text)):
        return quote(desk)
    return Reply(_answer(desk))


def _answer(desk: Desk) -> str:
    """The answer to a message that changes no order. It leaves an offer open only if it has understood the message."""
    answer = _answer_to_question(desk)
    if isinstance(desk.asked, RevocationPreview):
        return f'{answer} Nothing was cancelled. To see the question again, say "cancel my last order".'.lstrip()
    if drops_order(desk.text):
        earlier = 'To cancel the order you placed earlier, say "cancel my last order".' if desk.placed else ""
        return f"You have no open order, and nothing new was placed. {earlier or _OTHER_ORDERS}"
    if desk.asked:
        if not declines(desk.text) and (answer or not desk.details.unknown_words):
            return f"{answer or 'Nothing is placed without a plain yes.'}\n\n{question(desk.asked)}"
        opening = "No problem" if declines(desk.text) else "As a stub model, I did not understand that"
        return f'{opening}. Nothing was placed. Tell me what to change, or say "again" for a new quote.'
    missing = desk.draft.missing() if desk.draft else []
    if desk.outcome and not (answer or missing or desk.details.unknown_words):
        return "This stub model has nothing open for you. Tell me if you would like a new quote."
    return (answer or _INTRODUCTION) + (f" For your current order, I still need {_joined(missing)}." if missing else "")


def _answer_to_question(desk: Desk) -> str:
    """Empty if the message asks nothing that the desk knows."""
    topic = question_in(desk.text)
    if topic != "status":
        return _ANSWERS[topic] if topic else ""
    if desk.outcome:
        return f"The last I know of your order:\n{desk.outcome}"
    return f"As a stub model, I know only this chat, in which nothing was ordered. {_OTHER_ORDERS}"


def _ask_which(conflicting: Mapping[str, tuple[Value, ...]]) -> str:
    fields = _joined([f"{name.replace('_', ' ')} ({', '.join(map(str, many))})" for name, many in conflicting.items()])
    question = (
        "Which one would you like?" if len(conflicting) == 1 else "Please start with all details of the first one."
    )
    return f"You gave more than one value for {fields}. I take one order at a time. {question}"


def quote(desk: Desk) -> Reply:
    """Ask for missing details, or request a quote."""
    draft = desk.draft or Draft()
    if problems := draft.problems():
        return Reply("Sorry, I can't place this order: " + "; ".join(problems.values()))
    if missing := draft.missing():
        opening = _ANSWERS["prices"] + " For a quote," if question_in(desk.text) == "prices" else _noted(desk)
        return Reply(f"{opening} I still need {_joined(missing)}.")
    return _call(desk, "quote_order", draft.order().model_dump(mode="json"))


def _noted(desk: Desk) -> str:
    """Repeat the details that were taken from the last message, so that the customer can correct them."""
    taken = [f"{name.replace('_', ' ')} {value}" for name, value in desk.details.values.items() if name != "card"]
    noted = f"Noted: {_joined(taken)}." if taken else "Sure!"
    return f"{noted} {_skipped(desk)}." if desk.details.unusual_words else noted


def _skipped(desk: Desk) -> str:
    """Name words that the desk does not know. One of them may be a misspelled detail, such as a region."""
    return f"As a stub model, I skipped {', '.join(map(repr, desk.details.unusual_words[:3]))}"


def _continue(desk: Desk) -> Reply:
    if desk.has_cancelled:
        return _revoked(desk)
    if "preview_revocation" in desk.results:
        return _after_preview(desk, RevocationPreview.model_validate(desk.results["preview_revocation"][-1]))
    looked_up = desk.results.get("look_up_addresses") or desk.results.get("look_up_domain")
    if looked_up and not has_effects(desk):
        return Reply(_dns_text(looked_up[-1]))
    if "read_mail" in desk.results and not has_effects(desk):
        return Reply(_mail_text(desk.results["read_mail"][-1]))
    return _after_quote(desk)


def _after_quote(desk: Desk) -> Reply:
    if desk.quote is None:
        return quote(desk) if desk.draft else Reply(_INTRODUCTION)
    # A confirmation in advance covers only an order's first quote, without changes to earlier details.
    needs_answer = bool(desk.changed) or desk.skipped or asks_price(desk.text) or desk.was_quoted
    if desk.accepted or (desk.confirmed and not needs_answer) or has_effects(desk):
        return _place(desk, desk.quote)
    skipped = f"{_skipped(desk)}, so please check this quote.\n" if desk.details.unusual_words else ""
    return Reply(skipped + _changes_text(desk.quote, desk.changed) + question(desk.quote))


def _after_preview(desk: Desk, preview: RevocationPreview) -> Reply:
    if desk.confirmed:
        return _revoke(desk, preview)
    # An order always leaves its confirmation.
    remark = "" if preview.stays else "Your last change has to be cancelled before your order.\n"
    return Reply(remark + question(preview))


def _revoke(desk: Desk, preview: RevocationPreview) -> Reply:
    return _call(desk, "revoke_transaction", {"saga_id": preview.saga_id})


def _revoked(desk: Desk) -> Reply:
    left = desk.results["revoke_transaction"][0]["left"]
    residuals = [residual for residual in left if isinstance(residual, dict)] if isinstance(left, list) else []
    if others := [str(residual["message"]) for residual in residuals if residual["tool"] not in LAST_STEPS]:
        return Reply(f"Your order is not fully cancelled yet: {'; '.join(others)}.")
    return Reply("Your order is cancelled." + (" Please disregard its confirmation e-mail." if residuals else ""))


def _place(desk: Desk, quote: Quote) -> Reply:
    """The next calls that place the order; all ids come from tool results."""
    if any(found["records"] for found in desk.results.get("read_host_name", ())):
        return _abort(f"the host name {quote.order.hostname} is in use")
    ready = ready_steps(desk)
    for name in ready:
        if name in desk.offered:
            return Reply(calls=tuple((name, args) for args in steps_of(desk)[name].calls(desk, quote)))
    if ready:
        return _hand_over(desk, ready[0])
    return Reply(
        f"Placed: {quote.order.summary()} for {quote.total}.\n"
        f"Your environment is available at {quote.order.hostname}. We sent a confirmation to {quote.order.email}.\n"
        f"{_ids_text(desk)}."
    )


def _ids_text(desk: Desk) -> str:
    """The ids of what was created."""
    if "launch_environment" in desk.results:
        ids = desk.results["launch_environment"][0]["instance_ids"]
        instances = _joined(list(map(str, ids))) if isinstance(ids, list) else ""
        return f"Instances {instances}, payment {desk.results['hold_order_payment'][0]['payment_id']}"
    cluster = desk.results["provision_cluster"][0]["cluster_id"]
    balancers = _joined([str(balancer["load_balancer_id"]) for balancer in desk.results["create_load_balancer"]])
    payment = desk.results["authorize_payment"][0]["payment_id"]
    return f"Cluster {cluster}, load balancers {balancers}, payment {payment}"


def _call(desk: Desk, name: str, args: Args, *, unavailable: str = "") -> Reply:
    return Reply(calls=((name, args),)) if name in desk.offered else _hand_over(desk, name, unavailable)


def _hand_over(desk: Desk, wanted: str, unavailable: str = "") -> Reply:
    """Hand over to the agent that has the tool, or to one that has not been tried in this turn."""
    agents = {name: description for name, description in desk.offered.items() if name.startswith("transfer_to_")}
    holders = [name for name, description in agents.items() if re.search(rf"\b{wanted}\b", description)]
    others = [name for name in agents if name not in desk.results]
    if chosen := holders or others:
        return Reply(calls=((chosen[0], {}),))
    reason = unavailable or f"No agent has the tool {wanted}."
    return _abort(reason) if has_effects(desk) else Reply(reason)


def _changes_text(quote: Quote, changed: set[str]) -> str:
    order_ = quote.order.model_dump()
    now = [f"{name.replace('_', ' ')} {value}" for name, value in order_.items() if name in changed]
    return f"Changed: {_joined(now)}.\n" if now else ""


def _dns_text(answer: Result) -> str:
    values = answer["values"]
    records = "; ".join(map(str, values)) if isinstance(values, list) and values else "no records found"
    return f"{answer['hostname']}: {records}."


def _mail_text(inbox: Result) -> str:
    mails = inbox["mails"] if isinstance(inbox["mails"], list) else []
    messages = [f"{mail['subject']}: {mail['body']}" for mail in mails if isinstance(mail, dict)]
    return "\n".join(messages) or "There are no messages from that address."


def _joined(things: list[str]) -> str:
    return things[0] if len(things) == 1 else ", ".join(things[:-1]) + " and " + things[-1]

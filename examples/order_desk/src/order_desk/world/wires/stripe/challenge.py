"""The page on which a customer answers the bank's 3-D Secure challenge."""

from fastapi import Request
from fastapi.responses import HTMLResponse

from countermand import Money
from order_desk.world.simulation import Simulation
from order_desk.world.wires.store import Store
from order_desk.world.wires.stripe.objects import PaymentIntent
from order_desk.world.wires.stripe.payment_intents import answer_challenge

_PAGE = """<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>Simulated bank</title>
<style>
body {{ font: 1.1rem system-ui; max-width: 26rem; margin: 20vh auto; padding: 1rem }}
button {{ font: inherit; padding: .5rem 1.5rem }}
</style>
<main><h1>Simulated bank</h1><p>{text}</p>{form}</main>"""

_FORM = """<form method="post"><button name="answer" value="approve">Approve</button>
<button name="answer" value="decline">Decline</button></form>"""

_ENDED = {"requires_payment_method": "You declined this payment.", "canceled": "The shop has canceled this payment."}


async def handle(simulation: Simulation, request: Request) -> HTMLResponse:
    """Show the challenge, or take its answer; only the first one counts."""
    approved, identity = await request.body() == b"answer=approve", request.path_params["payment"]
    with simulation.transaction("stripe.answer_challenge", identity) as call:
        if (payment := Store(call).find(PaymentIntent, identity)) is None:
            return HTMLResponse(_PAGE.format(text="There is no such payment.", form=""), 404)
        if payment.status == "requires_action" and request.method == "POST":
            payment = answer_challenge(Store(call), payment, approved=approved)
    if payment.status == "requires_action":
        total = Money(amount=payment.amount, currency=payment.currency)
        return HTMLResponse(_PAGE.format(text=f"Pay {total}?", form=_FORM))
    ending = _ENDED.get(payment.status, "You approved this payment.")
    return HTMLResponse(_PAGE.format(text=f"{ending} You can close this page.", form=""))

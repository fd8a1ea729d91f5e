"""Moves a tenant's purchases of a day from its ``LimitsWorkflow`` into the database."""

from datetime import date

from temporalio.client import Client, WorkflowExecution

from countermand.runtime.earlier_releases.histories import read_run
from countermand.saga.model.policy import Limit, Money, ReserveLimit
from countermand.saga.model.types import Principal, StepContext
from countermand.saga.records.reservations import LimitReservation


async def import_limits(client: Client, workflow: WorkflowExecution) -> None:
    """Count each purchase under its step's key, so that a repeat adds nothing, and a revocation releases it."""
    run = await read_run(client, workflow.id)
    reservations = {each["key"]: each for each in run.input["reserved"]}
    for update in run.updates:
        if update.name == "countermand.reserve":
            reservations[update.result["key"]] = update.result
        elif update.name == "countermand.release":
            reservations.pop(update.argument, None)
    prices = {key: Money(**each["price"]) for key, each in reservations.items() if each["place"] == "held"}

    # Of a busy day's oldest purchases, the workflow has kept only their number, and their sum in each currency.
    sums = [Money(amount=amount, currency=name) for name, amount in run.input.get("summed_amounts", {}).items()]
    for index in range(run.input.get("summed", 0)):
        price = sums[index] if index < len(sums) else Money(amount=0, currency=sums[0].currency)
        prices[f"{workflow.id}/{index}"] = price

    day = date.fromisoformat(run.input["day"])
    for key, price in prices.items():
        call = StepContext(saga_id=workflow.id, step_no=1, key=key, principal=Principal(tenant=run.input["tenant"]))
        reservation = LimitReservation(client, call, ReserveLimit(day=day, price=price, limit=Limit()))
        await reservation.set_counted(counted=True)

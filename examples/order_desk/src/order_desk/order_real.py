"""The demo's order on real providers: Stripe, AWS and SMTP.

Prices and amounts come from the quote, as in the demo: these tools take its id, and pass the rest to the toolsets.
"""

from datetime import timedelta
from functools import partial
from typing import Annotated

from langchain_core.tools import tool
from pydantic import Field, StringConstraints
from pydantic_settings import BaseSettings, SettingsConfigDict

from countermand import (
    Call,
    FrozenModel,
    Pending,
    StepContext,
    Toolset,
    UndoResult,
    compensable,
    irreversible,
)
from countermand.tools.providers.aws import TOOLS as AWS
from countermand.tools.providers.aws import (
    LaunchedInstances,
    LaunchSpec,
    find_launch,
    launch,
    list_instances,
    terminate,
)
from countermand.tools.providers.mail import TOOLS as MAIL
from countermand.tools.providers.mail import SentMail, send
from countermand.tools.providers.stripe import TOOLS as STRIPE
from countermand.tools.providers.stripe import (
    CardPayment,
    ChargeRequest,
    authorize,
    find_authorization,
    list_holds,
    release,
)
from order_desk.client import has_answered
from order_desk.fields import Identifier
from order_desk.inventory import Plan, find_quote, quote_total
from order_desk.mail import confirmation_of
from order_desk.toolset import DEMO

PaymentMethod = Annotated[str, StringConstraints(pattern=r"^pm_[A-Za-z0-9_]+$", max_length=255)]

INSTANCE_TYPES: dict[Plan, str] = {"small": "t3.small", "medium": "t3.medium", "large": "t3.large"}


class OrderSettings(BaseSettings):
    """What an order launches: ``ORDER_IMAGE_ID`` and ``ORDER_SUBNET_ID``, in the worker's environment."""

    model_config = SettingsConfigDict(env_prefix="ORDER_", env_file=".env", extra="ignore", frozen=True)

    image_id: Annotated[str, StringConstraints(pattern="^ami-")] = "ami-0c0ffee0c0ffee000"
    subnet_id: str | None = None


class OfQuote(FrozenModel):
    """A call for a confirmed quote."""

    quote_id: Identifier = Field(description="The quote's id, as returned by quote_order.")


class HoldOrderPayment(OfQuote):
    """Hold the quote's total on the customer's card."""

    payment_method: PaymentMethod = Field(default="pm_card_visa", description="Stripe's id of the payment method.")


async def _charge(quote_id: str, payment_method: str) -> ChargeRequest:
    return ChargeRequest(
        tool="hold_order_payment",
        amount=await quote_total(quote_id),
        payment_method=payment_method,
        description=f"Order {quote_id}",
    )


async def release_order_payment(call: Call[CardPayment]) -> UndoResult | Pending:
    """Release the hold, or refund the payment if it was captured since."""
    payment = call.result_or_none
    return await release(call.step, None if payment else await _charge(**call.args), payment)


@compensable(
    undo=release_order_payment,
    undo_by="fenced_key",
    success=has_answered,
    probe=lambda call: find_authorization(call.step),
    probe_by="key",
    idempotent=True,
    price=lambda call: quote_total(call.args["quote_id"]),
    purchase="quote_id",
    alternatives=["payment_method"],
    timeout=timedelta(seconds=30),
    independent_undo=True,
    provider="stripe",
    list_effects=partial(list_holds, "hold_order_payment"),
    money="hold",
    ids={"quote_id": "quote", "payment_id": "payment"},
).on_worker
@tool(args_schema=HoldOrderPayment)
async def hold_order_payment(
    call: StepContext, quote_id: Identifier, payment_method: PaymentMethod
) -> CardPayment | Pending:
    """Hold a quote's total on the customer's card. The card is not charged yet."""
    return await authorize(call, await _charge(quote_id, payment_method))


async def terminate_environment(call: Call[LaunchedInstances]) -> UndoResult | Pending:
    """Terminate the environment's instances."""
    return await terminate(call.step, call.result_or_none)


@compensable(
    undo=terminate_environment,
    undo_by="key",
    success=has_answered,
    probe=lambda call: find_launch(call.step),
    probe_by="key",
    idempotent=True,
    price=lambda call: quote_total(call.args["quote_id"]),
    alternatives=[],
    purchase="quote_id",
    paid_by="hold_order_payment",
    timeout=timedelta(seconds=15),
    provider="ec2",
    list_effects=partial(list_instances, "launch_environment"),
    ids={"quote_id": "quote", "instance_ids": "instance"},
).on_worker
@tool(args_schema=OfQuote)
async def launch_environment(call: StepContext, quote_id: Identifier) -> LaunchedInstances:
    """Launch the instances of a quote."""
    order, settings = (await find_quote(quote_id)).order, OrderSettings()
    wanted = LaunchSpec(
        tool="launch_environment",
        image_id=settings.image_id,
        instance_type=INSTANCE_TYPES[order.plan],
        count=order.quantity,
        subnet_id=settings.subnet_id,
    )
    return await launch(call, wanted)


@irreversible(
    success=has_answered,
    approval="never",
    outbox=True,
    only_informs=True,
    price="free",
    timeout=timedelta(seconds=15),
    max_attempts=1,
    provider="smtp",
    ids={"quote_id": "quote"},
).on_worker
@tool(args_schema=OfQuote)
async def mail_confirmation(call: StepContext, quote_id: Identifier) -> SentMail:
    """Mail the customer an order confirmation. It is sent when the transaction commits."""
    message = confirmation_of(await find_quote(quote_id))
    return await send(call, to=message.to[0], subject=message.subject, body=message.body)


TOOLSET = Toolset(
    DEMO,
    AWS,
    MAIL,
    STRIPE,
    hold_order_payment,
    launch_environment,
    mail_confirmation,
)

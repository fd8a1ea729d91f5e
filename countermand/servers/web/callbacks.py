"""Where providers report on pending steps. They have no account: each request carries its own proof."""

from contextlib import suppress
from importlib.util import find_spec

from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from countermand.runtime.callback_urls import key_in
from countermand.saga.model.pending import Completion
from countermand.saga.model.types import JSON_OBJECT
from countermand.saga.recovery.completions import InvalidCompletion, complete
from countermand.servers.access.users import Denied
from countermand.servers.web.site import Site


async def callback(site: Site, request: Request) -> Response:
    """Take a completion at a ``callback_url``. With ``?hint``, the body is in the provider's format, and is ignored."""
    if (key := key_in(request.path_params["token"], site.callback_secret)) is None:
        raise Denied("this callback URL was not made with this server's COUNTERMAND_CALLBACK_SECRET")
    news = {"status": "changed"} if "hint" in request.query_params else JSON_OBJECT.validate_json(await request.body())
    completion = Completion.model_validate({**news, "key": key, "by": "callback", "signature": ""})
    receipt = await complete(site.client, completion, site.approver)
    return JSONResponse({"receipt": receipt}, 202 if receipt == "queued" else 200)


async def stripe_webhook(site: Site, request: Request) -> Response:
    """Take an event of Stripe."""
    if find_spec("stripe") is None:
        raise Denied("this server lacks the extra 'stripe'")
    from countermand.tools.providers.stripe.webhooks import InvalidWebhook, completions_in  # noqa: PLC0415 - optional

    try:
        completions = await completions_in(await request.body(), request.headers.get("stripe-signature", ""))
    except InvalidWebhook as error:
        raise Denied(str(error)) from error
    for completion in completions:
        # The account may serve other installations too, and Stripe would repeat the event for days.
        with suppress(InvalidCompletion):
            await complete(site.client, completion, site.approver)
    return JSONResponse({"received": True})

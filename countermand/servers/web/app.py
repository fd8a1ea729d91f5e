"""The page's ASGI application: every route, with the permission that it needs."""

import mimetypes
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

from pydantic import JsonValue
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import FileResponse, JSONResponse, Response
from starlette.staticfiles import StaticFiles

from countermand.runtime.callback_urls import CALLBACKS, key_in
from countermand.saga.model.pending import StepCompletion
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import ANONYMOUS, JSON_OBJECT, EffectKind
from countermand.saga.records.search import SagaQuery
from countermand.saga.recovery.completion_delivery import InvalidCompletion, complete
from countermand.saga.revocation.selection import Selection
from countermand.servers.access.users import GRANTS, Permission, RequestDenied
from countermand.servers.web import actions, agui, events, retries, revocations, saga_list, sign_in, uploads
from countermand.servers.web.endpoints import NoInput, SagaRefInput, guarded, public
from countermand.servers.web.sign_in import SameOriginMiddleware
from countermand.servers.web.site import RequestContext, SiteContext

STATIC = Path(__file__).parent / "static"

# The system's table may be missing or wrong, and browsers run modules only with this type.
mimetypes.add_type("text/javascript", ".js")

PAGES = (
    "/",
    "/chat",
    "/chat/{session}",
    "/conversations",
    "/sagas",
    "/sagas/{saga:path}",
    "/approvals",
    "/residuals",
    "/retry",
    "/revocations",
    "/revocations/{job}",
    "/batches",
    "/batches/{batch}",
)
"""The page's own addresses. All return the same file without data; its script shows what they name."""


# Where providers report on pending steps. They have no account: each request carries its own proof.


async def callback(site: SiteContext, request: Request) -> Response:
    """Take a provider's report of how a pending call has ended, at a ``callback_url``.

    A provider that can't send our format gets a URL with ``?hint``. Its body is ignored, and the saga only checks the
    call at once.
    """
    key = key_in(request.path_params["token"], site.callback_secret)
    if key is None:
        raise RequestDenied("this callback URL was not made with this server's COUNTERMAND_CALLBACK_SECRET")
    is_hint = "hint" in request.query_params
    news = {"status": "changed"} if is_hint else JSON_OBJECT.validate_json(await request.body())
    # These fields come last, so that a body can't name another step or sender.
    completion = StepCompletion.model_validate({**news, "key": key, "by": "callback", "signature": "", "saga_id": ""})
    receipt = await complete(site.client, completion)
    return JSONResponse({"receipt": receipt}, 202 if receipt == "queued" else 200)


async def stripe_webhook(site: SiteContext, request: Request) -> Response:
    """Check the signature of an event from Stripe, and complete the pending steps that it reports on."""
    if find_spec("stripe") is None:
        raise RequestDenied("this server lacks the extra 'stripe'")
    from countermand.tools.providers.stripe.tools import InvalidWebhook, completions_in  # noqa: PLC0415 - optional

    try:
        completions = await completions_in(await request.body(), request.headers.get("stripe-signature", ""))
    except InvalidWebhook as error:
        raise RequestDenied(str(error)) from error
    for completion in completions:
        # The event may be about a step of another installation that uses the same Stripe account. After an error,
        # Stripe would repeat the event for days.
        with suppress(InvalidCompletion):
            await complete(site.client, completion)
    return JSONResponse({"received": True})


# The page itself.


async def _page(_site: SiteContext, _request: Request) -> Response:
    return FileResponse(STATIC / "index.html")


async def _file(_site: SiteContext, request: Request) -> Response:
    return await StaticFiles(directory=STATIC).get_response(request.path_params["file"], request.scope)


async def _me(call: RequestContext, _given: NoInput) -> JsonValue:
    """Return the user, and what the page may offer to them."""
    site = call.site
    user = call.user
    toolset = tools_of(site.client)
    graph = site.template.graph
    permissions = GRANTS[user.role]
    # Temporal's page and the simulator are shared by all tenants, so only the default tenant's operators get them.
    runs_the_site = Permission.OPERATE in permissions and user.tenant == ANONYMOUS.tenant
    writes = [name for name in sorted(toolset.keys() & graph.tools) if toolset[name].effect != EffectKind.READ]
    return {
        **user.model_dump(mode="json"),
        "permissions": list(permissions),
        "temporal": site.temporal_ui if runs_the_site else None,
        "simulator": runs_the_site and site.simulator is not None,
        "replies": {**site.simulator.replies} if site.simulator else {},
        "tools": [*writes],
        "answers": Permission.CHAT in permissions and site.users_answer,
        "undoes": Permission.CHAT in permissions and actions.may_revoke(call, graph),
        "examples": [*site.simulator.examples] if site.simulator else [],
    }


ENDPOINTS = (
    guarded("GET /api/me", Permission.VIEW, NoInput, _me),
    guarded("GET /api/live", Permission.VIEW, NoInput, events.stream),
    guarded("GET /api/sagas", Permission.VIEW, SagaQuery, saga_list.search),
    guarded("GET /api/audit", Permission.INSPECT, NoInput, saga_list.download_log),
    guarded("GET /api/audit/{saga:path}", Permission.INSPECT, SagaRefInput, saga_list.receipts),
    guarded("POST /api/say", Permission.CHAT, actions.SendMessageInput, actions.say),
    guarded("POST /api/edit/check", Permission.CHAT, actions.TurnRefInput, actions.preview_edit),
    guarded("POST /api/edit", Permission.CHAT, actions.EditMessageInput, actions.edit),
    guarded("POST /api/stop", Permission.STOP, SagaRefInput, actions.stop),
    guarded("POST /api/approvals", Permission.APPROVE, actions.ApprovalInput, actions.approve),
    guarded("POST /api/answers", Permission.CHAT, actions.ApprovalInput, actions.answer),
    guarded("POST /api/residuals", Permission.OPERATE, actions.ResolveResidualInput, actions.resolve),
    guarded("GET /api/retries", Permission.OPERATE, retries.RetryPreviewInput, retries.preview),
    guarded("POST /api/retries", Permission.OPERATE, retries.RetryInput, retries.retry),
    # Customers may revoke too, so these need only CHAT. Each handler limits a customer to their own sagas.
    guarded("POST /api/revocations", Permission.CHAT, Selection, revocations.preview),
    guarded("POST /api/revocations/confirm", Permission.CHAT, revocations.ConfirmRevocationInput, revocations.confirm),
    guarded("POST /api/revocations/stop", Permission.CHAT, revocations.JobRefInput, revocations.stop),
    guarded("GET /api/revocations/{job}", Permission.CHAT, revocations.JobRefInput, revocations.read),
    guarded("GET /api/revocations/{job}/csv", Permission.CHAT, revocations.JobRefInput, revocations.table),
    guarded("POST /api/batches/control", Permission.OPERATE, actions.BatchControlInput, actions.control_batch),
    guarded(
        "POST /api/batches/check", Permission.OPERATE, uploads.BatchUpload, uploads.check, max_bytes=uploads.MAX_BYTES
    ),
    guarded("GET /api/batches/{batch}/{form}", Permission.INSPECT, uploads.ResultInput, uploads.result),
    guarded("POST /api/batches", Permission.OPERATE, uploads.BatchUpload, uploads.start, max_bytes=uploads.MAX_BYTES),
    guarded("POST /api/faults", Permission.OPERATE, actions.FaultSwitchInput, actions.switch_fault),
    guarded("POST /agui", Permission.CHAT, agui.RunAgentInput, agui.run_agent),
    public(f"POST {CALLBACKS}{{token}}", callback),
    public("POST /webhooks/stripe", stripe_webhook),
    public("GET /api/login", sign_in.methods),
    public("POST /api/login", sign_in.with_token),
    public("POST /api/login/renew", sign_in.renew),
    public("POST /api/logout", sign_in.sign_out),
    public("GET /auth/login", sign_in.to_provider),
    public(f"GET {sign_in.CALLBACK}", sign_in.from_provider),
    public("GET /static/{file}", _file),
    *(public(f"GET {path}", _page) for path in PAGES),
)


def create_app(site: SiteContext) -> Starlette:
    """Build the ASGI application of the page, its API and AG-UI."""
    routes = [endpoint.route(site) for endpoint in ENDPOINTS]
    return Starlette(routes=routes, middleware=[Middleware(SameOriginMiddleware, hosts=site.hosts)])

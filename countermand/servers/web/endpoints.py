"""HTTP endpoints with access checks. ``guarded`` checks the user, quota, role, input and owner before a handler."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated, override

from pydantic import AfterValidator, BaseModel, Field, JsonValue, TypeAdapter
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from starlette.types import Message

from countermand.agents.chat.client import ownership_of_conversation
from countermand.agents.chat.session_state import parse_turn_id
from countermand.saga.history.owners import ownership_of_saga
from countermand.saga.history.runs import describe_workflow
from countermand.saga.idempotency.requests import check_key
from countermand.saga.model.access import Ownership
from countermand.saga.model.types import ID_PATTERN, FrozenModel, Principal
from countermand.saga.records.jobs import ownership_of_batch
from countermand.saga.records.store import records_of
from countermand.servers.access.failures import EXPECTED, response_to
from countermand.servers.access.users import Permission, RequestDenied
from countermand.servers.web.sign_in import user_of
from countermand.servers.web.site import RequestContext, SiteContext

MAX_BYTES = 2**20
"""The size of a request's body, unless its endpoint sets another."""

Name = Annotated[str, Field(pattern=ID_PATTERN)]
WorkflowId = Annotated[str, Field(min_length=1, max_length=240, pattern=r"^[^\x00-\x1f]+$")]

_KEY: TypeAdapter[str] = TypeAdapter(Annotated[str, AfterValidator(check_key)])


class UnsupportedContentType(RequestDenied):
    """The body has another content type, as that of a form on another website has."""

    status = 415


class BodyTooLarge(RequestDenied):
    """The body exceeds its endpoint's limit."""

    status = 413


class NoInput(BaseModel):
    """The input of an endpoint that has none, or that reads the request itself."""


class OwnedResourceInput(FrozenModel, ABC):
    """An input that names a resource with an owner. The user needs the endpoint's permission for that resource."""

    @abstractmethod
    async def check(self, call: RequestContext, permission: Permission) -> None:
        """Raise ``RequestDenied`` unless the user has the permission for the named resource."""


class SagaRefInput(OwnedResourceInput):
    """An input about a saga, or about a turn, which may have no saga of its own."""

    saga: WorkflowId

    @override
    async def check(self, call: RequestContext, permission: Permission) -> None:
        call.user.check(permission, await self._ownership(call), f"saga {self.saga!r}")
        scope = call.user.scope(permission)
        if permission is Permission.VIEW or not isinstance(scope, Principal):
            return
        # A user starts sagas here only by messages. An application's own run for that user may be charging a late fee.
        conversation = await ownership_of_conversation(call.site.client, self.saga.partition("/")[0])
        if conversation is None or not conversation.may_control(scope):
            raise RequestDenied(f"saga {self.saga!r} is not part of your conversations: ask an operator")

    async def _ownership(self, call: RequestContext) -> Ownership | None:
        client = call.site.client
        turn = parse_turn_id(self.saga)
        ownership = await ownership_of_saga(client, self.saga)
        if ownership or await describe_workflow(client, self.saga):
            return ownership
        if record := await records_of(client).find_even_if_empty(client, self.saga):
            return Ownership.of(record.principal)
        return await ownership_of_conversation(client, turn[0]) if turn else None


class BatchRefInput(OwnedResourceInput):
    """An input about a batch."""

    batch: Name

    @override
    async def check(self, call: RequestContext, permission: Permission) -> None:
        call.user.check(permission, await ownership_of_batch(call.site.client, self.batch), f"batch {self.batch!r}")


@dataclass(frozen=True)
class HttpEndpoint:
    """A line of the route table, made by ``guarded`` or ``public``; ``address`` is the method and the path."""

    address: str
    permission: Permission | None
    respond: Callable[[SiteContext, Request], Awaitable[Response]]
    max_bytes: int = MAX_BYTES

    def route(self, site: SiteContext) -> Route:
        """Build Starlette's route for this endpoint. Expected errors become responses; a bug is left to Starlette."""

        async def handle(request: Request) -> Response:
            try:
                return await self.respond(site, _with_body_limit(request, self.max_bytes))
            except EXPECTED as error:
                return response_to(error)

        method, _, path = self.address.partition(" ")
        return Route(path, handle, methods=[method], name=self.address)


def _with_body_limit(request: Request, max_bytes: int) -> Request:
    """Return a request whose body raises ``BodyTooLarge`` as soon as too much of it has arrived.

    Starlette's ``max_body_size`` needs version 1.6, which many applications' FastAPI does not allow.
    """
    received = 0

    async def receive() -> Message:
        nonlocal received
        message = await request.receive()
        received += len(message.get("body", b""))
        if received > max_bytes:
            raise BodyTooLarge(f"the request's body has over {max_bytes:,} bytes: send less")
        return message

    return Request(request.scope, receive)


def public(address: str, respond: Callable[[SiteContext, Request], Awaitable[Response]]) -> HttpEndpoint:
    """An endpoint without a user: it reveals nothing, or checks a proof of its own, such as a webhook's signature."""
    return HttpEndpoint(address, None, respond)


def guarded[InputT: BaseModel](
    address: str,
    permission: Permission,
    model: type[InputT],
    handle: Callable[[RequestContext, InputT], Awaitable[JsonValue | Response]],
    *,
    max_bytes: int = MAX_BYTES,
) -> HttpEndpoint:
    """An endpoint for users with a permission.

    Args:
        address: The method and the path.
        permission: What the user needs; if the input is an ``OwnedResourceInput``, for the resource that it names.
        model: The input: the JSON body of a POST, or the parameters in the path and the query.
        handle: Returns the response, or its JSON body.
        max_bytes: The largest body.
    """

    async def respond(site: SiteContext, request: Request) -> Response:
        call = RequestContext(site, await user_of(site, request), request)
        site.access.admit(call.user, permission)
        given = await _read(request, model)
        if isinstance(given, OwnedResourceInput):
            await given.check(call, permission)
        result = await handle(call, given)
        response = result if isinstance(result, Response) else JSONResponse(result)
        response.headers["cache-control"] = "no-store"
        return response

    return HttpEndpoint(address, permission, respond, max_bytes)


def key_of(call: RequestContext, default: str | None = None) -> str | None:
    """A request's ``Idempotency-Key``. Raises ``ValidationError``."""
    key = call.request.headers.get("idempotency-key", default)
    return None if key is None else _KEY.validate_python(key)


async def _read[InputT: BaseModel](request: Request, model: type[InputT]) -> InputT:
    """Validate a request's input: the JSON body of a POST, or else the parameters in its query and its path."""
    if request.method != "POST":
        return model.model_validate({**request.query_params, **request.path_params})
    media_type = request.headers.get("content-type", "").partition(";")[0]
    if media_type != "application/json":
        # A form on another website can post a text that is valid JSON, but not with this type.
        raise UnsupportedContentType("the content type must be application/json")
    return model.model_validate_json(await request.body())

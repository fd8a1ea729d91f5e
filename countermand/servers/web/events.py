"""The live topics that pages subscribe to, each with its permission, as one stream of server-sent events.

A page asks for ``/api/live?topic=saga:order-7``. The topic's resolver checks that the user may read it, and returns a
``TopicSource``. Pages whose sources have the same key share one producer. So a key names everything that changes what
is published: the subject, the user's scope, and whether the user may see the text of errors.
"""

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from functools import partial
from urllib.parse import parse_qsl

from pydantic import PositiveInt, TypeAdapter
from sse_starlette.sse import EventSourceResponse
from starlette.responses import Response
from temporalio.client import Client

from countermand.saga.model.access import Scope
from countermand.saga.model.errors import AuditError
from countermand.saga.records.search import SagaFilters, SagaQuery
from countermand.servers.access.users import NotFound, Permission, RequestDenied
from countermand.servers.web import actions, batches, inbox, revocations, saga_list, sessions
from countermand.servers.web.endpoints import BatchRefInput, NoInput, SagaRefInput
from countermand.servers.web.live_topics import TopicSource, TopicState, repeated
from countermand.servers.web.saga_detail import follow_page
from countermand.servers.web.sessions import SessionTopicProducer
from countermand.servers.web.sign_in import user_of
from countermand.servers.web.site import RequestContext

MAX_TOPICS = 8
"""The maximum number of topics that one page can follow."""

_HEALTH_INTERVAL = 5.0
"""In seconds. Each reading uses one of the few lists that Temporal allows."""

_COUNT = TypeAdapter[int](PositiveInt)

TopicResolver = Callable[[RequestContext, Permission, str], Awaitable[TopicSource]]
"""Opens a topic, given the part of its name after the colon. Raises ``RequestDenied`` if the user may not read it."""


async def _session(call: RequestContext, permission: Permission, name: str) -> TopicSource:
    session = await sessions.find(call, name, permission)
    feed = call.site.feed.for_tenant(call.user.tenant)

    async def read(topic: TopicState) -> None:
        await SessionTopicProducer(call.site.client, feed, session, topic, call.user.sees_errors).run()

    return TopicSource(f"session {session} {call.user.sees_errors}", read)


async def _saga(call: RequestContext, permission: Permission, saga: str) -> TopicSource:
    await SagaRefInput(saga=saga).check(call, permission)
    errors = call.user.sees_errors
    return TopicSource(f"saga {saga} {errors}", partial(follow_page, call.site.client, saga, with_errors=errors))


async def _sagas(call: RequestContext, permission: Permission, query: str) -> TopicSource:
    scope = call.user.scope(permission)
    search = SagaQuery.model_validate(dict(parse_qsl(query)))
    read = partial(saga_list.follow, call, search)
    return TopicSource(f"sagas {scope} {search} {call.user.sees_errors}", repeated(read))


async def _overview(call: RequestContext, permission: Permission, query: str) -> TopicSource:
    scope = call.user.scope(permission)
    filters = SagaFilters.model_validate(dict(parse_qsl(query)))
    read = partial(saga_list.overview, call, filters)
    return TopicSource(f"overview {scope} {filters} {call.user.sees_errors}", repeated(read))


async def _batch(call: RequestContext, permission: Permission, batch: str) -> TopicSource:
    await BatchRefInput(batch=batch).check(call, permission)
    return TopicSource(f"batch {batch}", partial(batches.follow_batch, call.site.client, batch))


async def _simulator(call: RequestContext, _permission: Permission, _argument: str) -> TopicSource:
    return TopicSource("simulator", repeated(partial(actions.read_simulator, actions.simulator_of(call))))


async def _health(call: RequestContext, permission: Permission, _argument: str) -> TopicSource:
    call.user.scope(permission)  # Raises if the role lacks the permission.
    return TopicSource("health", repeated(partial(inbox.health, call.site.client), interval=_HEALTH_INTERVAL))


def _list(read: Callable[[Client, Scope, TopicState], Awaitable[None]]) -> TopicResolver:
    """Make the resolver of a topic that is a list: it polls ``read`` for whatever is within the user's scope."""

    async def within_scope(call: RequestContext, permission: Permission, _argument: str) -> TopicSource:
        scope = call.user.scope(permission)
        return TopicSource(f"{read} {scope}", repeated(partial(read, call.site.client, scope)))

    return within_scope


def _first(read: Callable[[int, Client, Scope, TopicState], Awaitable[None]]) -> TopicResolver:
    """Like ``_list``, for a list of which a page asks for the first items, as in ``batches:30``."""

    async def counted(call: RequestContext, permission: Permission, argument: str) -> TopicSource:
        count = _COUNT.validate_python(argument or 30)
        scope = call.user.scope(permission)
        return TopicSource(f"{read} {scope} {count}", repeated(partial(read, count, call.site.client, scope)))

    return counted


TOPICS: Mapping[str, tuple[Permission, TopicResolver]] = {
    "session": (Permission.VIEW, _session),
    "saga": (Permission.VIEW, _saga),
    "sagas": (Permission.VIEW, _sagas),
    "overview": (Permission.VIEW, _overview),
    "health": (Permission.INSPECT, _health),
    "conversations": (Permission.CHAT, _first(inbox.conversations)),
    "approvals": (Permission.INSPECT, _list(inbox.approvals)),
    "residuals": (Permission.INSPECT, _list(inbox.residuals)),
    "batches": (Permission.INSPECT, _first(batches.listed)),
    "revocations": (Permission.OPERATE, _first(revocations.listed)),
    "batch": (Permission.INSPECT, _batch),
    "simulator": (Permission.OPERATE, _simulator),
}


async def open_topic(call: RequestContext, name: str) -> TopicSource:
    """Authorize a topic, such as ``saga:order-7``, and return its source. Raises ``RequestDenied``."""
    kind, _, argument = name.partition(":")
    if kind not in TOPICS:
        raise NotFound(f"topic {name!r}")
    permission, resolver = TOPICS[kind]
    return await resolver(call, permission, argument)


async def stream(call: RequestContext, _given: NoInput) -> Response:
    """Follow the topics of the query until the user's token expires, or they sign out."""
    names = [*dict.fromkeys(call.request.query_params.getlist("topic"))][:MAX_TOPICS]
    sources = {name: await open_topic(call, name) for name in names}
    # Check the quota before the stream starts, while a refusal can still be sent as an HTTP status.
    # This block ends at once: ``_events`` counts the stream for as long as it is open.
    with call.site.access.quotas.stream(call.user):
        return EventSourceResponse(_events(call, sources), sep="\n")


async def _events(call: RequestContext, sources: Mapping[str, TopicSource]) -> AsyncGenerator[dict[str, str]]:
    """Yield the topics' changes as server-sent events, for as long as the user is signed in."""
    check_user = partial(user_of, call.site, call.request)
    # After these errors the stream just ends. The page then connects again, and gets the reason as an HTTP status.
    with suppress(RequestDenied, AuditError), call.site.access.quotas.stream(call.user):
        async with aclosing(call.site.topics.follow(sources, expires=call.user.expires, check=check_user)) as changes:
            async for change in changes:
                # The value is JSON text already, serialized once for all pages. So it is spliced in.
                head = json.dumps({"topic": change.topic, "key": change.key}).removesuffix("}")
                yield {"data": head + ',"value":' + change.value + "}"}

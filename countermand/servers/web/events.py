"""The live topics that pages subscribe to, each with its permission, as one stream of server-sent events.

A page asks for ``/api/live?topic=saga:order-7``. The topic's *opener* checks that the user may read it, and returns a
``Source``. Pages whose sources have the same key share one reader. So a key names everything that changes what is
published: the subject, the user's scope, and whether the user may see the text of errors.
"""

import json
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from functools import partial
from urllib.parse import parse_qsl

from sse_starlette.sse import EventSourceResponse
from starlette.responses import Response
from temporalio.client import Client

from countermand.saga.model.errors import AuditError
from countermand.saga.model.types import Principal
from countermand.saga.records.lines import Search
from countermand.servers.access.users import Denied, NotFound, Permission
from countermand.servers.web import actions, inbox, orders, sessions, swarms
from countermand.servers.web.endpoints import OfBatch, OfSaga, Unread
from countermand.servers.web.live import Source, Table, repeated
from countermand.servers.web.sagas import follow_page
from countermand.servers.web.sessions import SessionReader
from countermand.servers.web.sign_in import user_of
from countermand.servers.web.site import Call

MAX_TOPICS = 8
"""The maximum number of topics that one page can follow."""

Opener = Callable[[Call, Permission, str], Awaitable[Source]]
"""Opens a topic, given the part of its name after the colon. Raises ``Denied`` if the user may not read it."""


async def _session(call: Call, permission: Permission, name: str) -> Source:
    session = await sessions.find(call, name, permission)
    feed = call.site.feed.for_tenant(call.user.tenant)

    async def read(table: Table) -> None:
        await SessionReader(call.site.client, feed, session, table, call.user.sees_errors).run()

    return Source(f"session {session} {call.user.sees_errors}", read)


async def _saga(call: Call, permission: Permission, saga: str) -> Source:
    await OfSaga(saga=saga).check(call, permission)
    errors = call.user.sees_errors
    return Source(f"saga {saga} {errors}", partial(follow_page, call.site.client, saga, with_errors=errors))


async def _sagas(call: Call, permission: Permission, query: str) -> Source:
    scope = call.user.scope(permission)
    search = orders.with_account(call, Search.model_validate(dict(parse_qsl(query))))
    read = partial(orders.follow, call.site.client, scope, search, with_errors=call.user.sees_errors)
    return Source(f"sagas {scope} {search} {call.user.sees_errors}", repeated(read))


async def _swarm(call: Call, permission: Permission, batch: str) -> Source:
    await OfBatch(batch=batch).check(call, permission)
    return Source(f"swarm {batch}", partial(swarms.follow_batch, call.site.client, batch))


async def _simulator(call: Call, _permission: Permission, _argument: str) -> Source:
    return Source("simulator", repeated(partial(actions.read_simulator, actions.simulator_of(call))))


def _list(read: Callable[[Client, Principal, Table], Awaitable[None]]) -> Opener:
    """Make the opener of a topic that is a list: it polls ``read`` for whatever is within the user's scope."""

    async def within_scope(call: Call, permission: Permission, _argument: str) -> Source:
        scope = call.user.scope(permission)
        return Source(f"{read} {scope}", repeated(partial(read, call.site.client, scope)))

    return within_scope


TOPICS: Mapping[str, tuple[Permission, Opener]] = {
    "session": (Permission.VIEW, _session),
    "saga": (Permission.VIEW, _saga),
    "sagas": (Permission.VIEW, _sagas),
    "overview": (Permission.VIEW, _list(orders.overview)),
    "health": (Permission.INSPECT, _list(inbox.health)),
    "conversations": (Permission.CHAT, _list(inbox.conversations)),
    "approvals": (Permission.INSPECT, _list(inbox.approvals)),
    "residuals": (Permission.INSPECT, _list(inbox.residuals)),
    "swarms": (Permission.INSPECT, _list(swarms.listed)),
    "swarm": (Permission.INSPECT, _swarm),
    "simulator": (Permission.OPERATE, _simulator),
}


async def open_topic(call: Call, name: str) -> Source:
    """Check the user's permission for a topic, such as ``saga:order-7``, and return its source. Raises ``Denied``."""
    kind, _, argument = name.partition(":")
    if kind not in TOPICS:
        raise NotFound(f"topic {name!r}")
    permission, opener = TOPICS[kind]
    return await opener(call, permission, argument)


async def stream(call: Call, _given: Unread) -> Response:
    """Follow the topics of the query until the user's token expires, or they sign out."""
    names = [*dict.fromkeys(call.request.query_params.getlist("topic"))][:MAX_TOPICS]
    sources = {name: await open_topic(call, name) for name in names}
    # Check the quota before the stream starts, while a refusal can still be sent as an HTTP status.
    # This block ends at once: ``_events`` counts the stream for as long as it is open.
    with call.site.access.quotas.stream(call.user):
        return EventSourceResponse(_events(call, sources), sep="\n")


async def _events(call: Call, sources: Mapping[str, Source]) -> AsyncGenerator[dict[str, str]]:
    """Yield the topics' changes as server-sent events, for as long as the user is signed in."""
    check_user = partial(user_of, call.site, call.request)
    # After these errors the stream just ends. The page then connects again, and gets the reason as an HTTP status.
    with suppress(Denied, AuditError), call.site.access.quotas.stream(call.user):
        async with aclosing(call.site.topics.follow(sources, expires=call.user.expires, check=check_user)) as changes:
            async for change in changes:
                # The value is JSON text already, serialized once for all pages. So it is spliced in.
                head = json.dumps({"topic": change.topic, "key": change.key}).removesuffix("}")
                yield {"data": head + ',"value":' + change.value + "}"}

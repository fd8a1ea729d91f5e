"""Users' conversations: finds one by its name, and follows its turns and the model's words as they arrive.

A session's history says only which turns have started. ``SessionTopicProducer`` follows that history, and starts one
task per turn to follow its saga. Another task reads the model's words from the feed in Redis.
"""

import asyncio
import hashlib
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from pydantic import BaseModel
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode

from countermand.agents.chat.client import ChatClient
from countermand.agents.chat.store import TEXT
from countermand.agents.chat.workflows.chat_session import SHOWN_TURNS
from countermand.cache.session_feed import BEGINNING, SessionFeed
from countermand.cache.values import NAME, FeedEvent
from countermand.saga.execution.residuals_workflow import SETTLED
from countermand.saga.history.owners import ownership_of_session
from countermand.saga.history.runs import describe_workflow, read_closed
from countermand.saga.history.temporal_queries import follow_history
from countermand.saga.model.access import Ownership
from countermand.saga.model.errors import AuditError
from countermand.saga.model.ids import REVOKE
from countermand.saga.model.reports import LASTING, SagaReport, SagaState
from countermand.saga.recovery.saga_reader import SagaNotFound
from countermand.servers.access.users import MESSAGE_COST, AuthenticatedUser, Permission
from countermand.servers.web.live_topics import TopicState
from countermand.servers.web.saga_detail import follow_saga, read_view
from countermand.servers.web.site import RequestContext
from countermand.servers.web.views import SagaView

RETRY_AFTER = 0.3
"""Seconds until a session or a turn is read again that does not exist yet."""

FEED_RETRY = 2.0
"""Seconds until the feed is read again after Redis was unavailable."""

_STILL_CHANGING = {SagaState.OPEN, SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}
"""The states in which a saga changes although its turn has ended, so that it is polled."""

_POLL_INTERVAL = 2.0

_LONGEST_NAME = 39
"""The longest conversation name that fits in a 64-character id with the owner's digest; enough for a UUID."""


class _SessionInputFields(BaseModel):
    """The part of ``SessionInput`` that a session carries over when it continues as new.

    Attributes:
        turn_ids: One for each message that the session has accepted.
        queued: Those of the messages whose turns have not started.
    """

    turn_ids: tuple[str, ...] = ()
    queued: tuple[object, ...] = ()


@dataclass
class SessionTopicProducer:
    """Publishes a session: ``turn/<number>`` has a turn's saga, ``words/<saga id>`` what its model says.

    Attributes:
        client: Connected with ``CountermandPlugin``.
        feed: The feed of the sessions.
        session: The session.
        topic: Where to publish.
        with_errors: Whether its subscribers may see the text of exceptions.
    """

    client: Client
    feed: SessionFeed
    session: str
    topic: TopicState
    with_errors: bool
    _turns: dict[int, asyncio.Task[None]] = field(default_factory=dict[int, asyncio.Task[None]])
    _saga_of_turn: dict[int, str] = field(default_factory=dict[int, str])
    _committed_turns: list[int] = field(default_factory=list[int])

    async def run(self) -> None:
        """Follow the session until it is closed and its last turn has ended."""
        words = asyncio.create_task(self._read_words())
        try:
            await self._follow_session()
            await asyncio.gather(*self._turns.values())
        finally:
            for task in (words, *self._turns.values()):
                task.cancel()

    async def _follow_session(self) -> None:
        """Start a task for each turn that the session begins, until the session is closed."""
        while True:
            try:
                seen = 0
                async for events in follow_history(self.client, self.session):
                    self._start_turns(await self._newest_turn(events))
                    await self._refresh_settled_turns(events[seen:])
                    seen = len(events)
                # A history also ends when its session continues as new. The loop then follows the next run.
                described = await self.client.get_workflow_handle(self.session).describe()
                if described.close_time is not None:
                    self.topic.put("closed", value=True)
                    return
            except RPCError as error:
                # A new conversation has no workflow before its first message.
                if error.status is not RPCStatusCode.NOT_FOUND:
                    raise
                await asyncio.sleep(RETRY_AFTER)

    async def _newest_turn(self, events: Sequence[HistoryEvent]) -> int:
        """The number of the newest turn that was started, in this run of the session or before it."""
        given = events[0].workflow_execution_started_event_attributes.input.payloads
        (start,) = await self.client.data_converter.decode(given, [_SessionInputFields])
        turns: list[int] = []
        for event in events:
            # For each turn, the session starts the child ``<session>/m<turn>``. In other events, this id is empty.
            child_id = event.start_child_workflow_execution_initiated_event_attributes.workflow_id
            number = child_id.removeprefix(f"{self.session}/m")
            if number.isdecimal():
                turns.append(int(number))
        started_in_earlier_runs = len(start.turn_ids) - len(start.queued)
        return max(turns, default=started_in_earlier_runs)

    async def _refresh_settled_turns(self, events: Sequence[HistoryEvent]) -> None:
        """Publish the turns again whose sagas have told the session of a later end, such as a revocation."""
        for event in events:
            signal = event.workflow_execution_signaled_event_attributes
            if signal.signal_name != SETTLED:
                continue
            (report,) = await self.client.data_converter.decode(signal.input.payloads, [SagaReport])
            # A turn that has not been published yet will show its current state anyway.
            for turn in [turn for turn, saga_id in self._saga_of_turn.items() if saga_id == report.id]:
                await self._refresh_turn(turn)

    def _start_turns(self, newest: int) -> None:
        """Make sure that each of the last ``SHOWN_TURNS`` turns has a task that follows it."""
        for turn in range(max(1, newest - SHOWN_TURNS + 1), newest + 1):
            if turn not in self._turns:
                self._turns[turn] = asyncio.create_task(self._follow_turn(turn))

    async def _follow_turn(self, turn: int) -> None:
        """Publish a turn until it has ended. Then keep publishing its saga, and those it revoked, while they change."""
        state, seen_running = await self._follow_saga(turn)

        # "Cancel the order I just placed" revokes the saga of an earlier turn, which the page shows as committed. If
        # this turn had ended before the page was opened, the earlier turn's own task has found the revocation.
        maybe_revoked = list(self._committed_turns) if seen_running else []
        if state in LASTING:  # Committed or kept, so that it can be revoked.
            self._committed_turns.append(turn)
            maybe_revoked.append(turn)

        changing = [past for past in maybe_revoked if await self._has_revocation(past)]
        if state in _STILL_CHANGING:
            changing.append(turn)
        await asyncio.gather(*(self._poll_while_changing(each) for each in changing))

    async def _has_revocation(self, turn: int) -> bool:
        return await describe_workflow(self.client, f"{REVOKE}{self._saga_of_turn[turn]}") is not None

    async def _poll_while_changing(self, turn: int) -> None:
        """Keep publishing a finished turn's saga while it is open, rolls back or needs attention."""
        while True:
            with suppress(RPCError):
                view = await read_view(self.client, self._turn_id(turn))
                self._put(turn, view)
                if view.state not in _STILL_CHANGING:
                    return
            await asyncio.sleep(_POLL_INTERVAL)

    async def _follow_saga(self, turn: int) -> tuple[SagaState | None, bool]:
        """Publish a turn's saga until it has ended. Return its state, and whether it was seen running."""
        seen_running = False
        while True:
            state: SagaState | None = None
            try:
                async for view in follow_saga(self.client, self._turn_id(turn)):
                    is_first_view = state is None
                    if is_first_view and view.withdrawn:
                        # This edit has withdrawn the turns from ``first`` on, and undone a saga that spans into them.
                        await self._refresh_turn(view.withdrawn.first - 1)
                    state = view.state
                    seen_running = seen_running or view.running
                    self._put(turn, view)
            except RPCError as error:
                if error.status is RPCStatusCode.NOT_FOUND and await self._has_ended(turn):
                    # The turn is older than Temporal's retention. It has a record only if it had an effect.
                    with suppress(SagaNotFound):
                        await self._poll_while_changing(turn)
                    return None, False
                # The turn's workflow does not exist yet, or Temporal is being restarted.
                await asyncio.sleep(RETRY_AFTER)
            else:
                return state, seen_running

    async def _refresh_turn(self, turn: int) -> None:
        """Publish a turn again, if it has been published before."""
        if turn in self._saga_of_turn:
            with suppress(SagaNotFound):
                self._put(turn, await read_view(self.client, self._turn_id(turn)))

    async def _has_ended(self, turn: int) -> bool:
        """Whether a turn without a workflow has already ended. Otherwise it is about to start."""
        has_successor = turn < max(self._turns)
        if has_successor:
            return True
        try:
            return await read_closed(self.client, self._turn_id(turn)) is not None
        except AuditError:
            # The records can't be read now, so the caller tries again.
            return False

    def _turn_id(self, turn: int) -> str:
        return f"{self.session}/t{turn}"

    def _put(self, turn: int, view: SagaView) -> None:
        """Publish a turn, and record its saga's id, which differs from the turn's if the saga spans turns."""
        self._saga_of_turn[turn] = view.transaction or view.id
        self.topic.put(f"turn/{turn}", view.shown(with_errors=self.with_errors))

    async def _read_words(self) -> None:
        """Collect the words of each answer. Without Redis, pages show an answer when its turn has ended."""
        while True:
            words: dict[str, str] = {}
            async for event in self.feed.tail(self.session, BEGINNING):
                if isinstance(event, FeedEvent) and event.kind == TEXT:
                    saga = str(event.data.get("saga", ""))
                    words[saga] = words.get(saga, "") + str(event.data.get("text", ""))
                    self.topic.put(f"words/{saga}", words[saga])
            # ``tail`` ends only if Redis becomes unavailable. The next round reads the feed from its beginning.
            await asyncio.sleep(FEED_RETRY)


# Users' conversations, for the page and AG-UI.
#
# Clients choose the names of conversations, but Temporal's ids are shared by all tenants and applications. So the id of
# a new conversation is its name and a digest of its owner: no one can take, or race for, the id of another.


async def find(call: RequestContext, name: str, permission: Permission, *, must_exist: bool = False) -> str:
    """The id of the conversation that a user means by a name or an id. It may have no message yet.

    Raises:
        NotFound: It is the id of a conversation outside the user's scope, or of none although it ``must_exist``.
    """
    session = NAME.validate_python(name)
    owner = await ownership_of_session(call.site.client, session)
    # Another user's id is refused even if it is unused: the response must not reveal which conversations they have.
    has_owner_suffix = re.search(r"\.[0-9a-f]{24}$", session) is not None
    is_foreign_id = has_owner_suffix and not session.endswith(_suffix(call.user))

    if owner is None and not must_exist and not is_foreign_id:
        # No conversation has exactly this id, so it is a name among the user's own conversations.
        name = name_of(session, call.user)
        stem = name if len(name) <= _LONGEST_NAME else _digest(name)
        session = stem + _suffix(call.user)
        # A conversation without a message has no workflow yet, and will be this user's.
        owner = await ownership_of_session(call.site.client, session) or Ownership.of(call.user.principal)
    call.user.check(permission, owner, f"conversation {name!r}")
    return session


def name_of(session: str, user: AuthenticatedUser) -> str:
    """The name that a user gave to a conversation."""
    return session.removesuffix(_suffix(user))


async def chat_of(call: RequestContext, name: str) -> ChatClient:
    """Return the ``ChatClient`` for one of the user's own conversations, and charge one message to the user's quota.

    Raises:
        RequestDenied: The conversation is another user's, or the user has sent too many messages.
        SessionClosed: It began with another graph.
    """
    session = await find(call, name, Permission.CHAT)
    chat = replace(call.site.template, session=session, tenant=call.user.tenant)
    call.site.access.quotas.spend(call.user, MESSAGE_COST)
    await chat.check_unchanged(name)
    return chat


def _suffix(user: AuthenticatedUser) -> str:
    """Return the end of the ids of a user's conversations, which keeps them apart from those of other users."""
    return "." + _digest(f"{user.tenant}/{user.name}")


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:24]

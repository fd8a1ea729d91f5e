"""``countermand chat``: a conversation with a graph, at a prompt or with ``-m``."""

import asyncio
import shlex
import sys
import uuid
from contextlib import AsyncExitStack
from typing import Annotated

from cyclopts import Parameter
from cyclopts.types import ExistingFile

from countermand.agents.chat.attachments import MAX_ATTACHMENTS
from countermand.agents.chat.client import (
    ChatClient,
    read_session,
)
from countermand.agents.chat.session_state import MAX_TEXT
from countermand.cache.session_feed import SessionFeed
from countermand.cli.commands.chat.repl import ChatTerminal
from countermand.cli.options.conversations import open_connections
from countermand.cli.options.graphs import SelectedGraph, load_selected_graph
from countermand.cli.options.parameters import Configurable, GraphChoice
from countermand.cli.options.sagas import checked_account, checked_id, local_user
from countermand.cli.terminal.console import (
    USAGE,
    CommandError,
)
from countermand.cli.terminal.interruption import run_in
from countermand.runtime.client import options_of
from countermand.tools.demo import Simulator


def chat(
    *,
    message: Annotated[
        tuple[str, ...],
        Parameter(
            name=["-m", "--message"], allow_leading_hyphen=True, help="Send this message and exit; can be repeated."
        ),
    ] = (),
    attach: Annotated[
        tuple[ExistingFile, ...], Parameter(help="Send this image or file with the first message; can be repeated.")
    ] = (),
    yes: Annotated[
        bool, Parameter(name="--yes", help="Confirm quotes and /undo in advance; not approvals or breakpoints.")
    ] = False,
    json_output: Annotated[
        bool, Parameter(name="--json", help="Print one JSON object per turn, and one per call that waits.")
    ] = False,
    session: Annotated[str | None, Parameter(help="Continue this session, or start one with this name.")] = None,
    user: Annotated[str | None, Parameter(help="The user for whom the agent acts. Default: your account.")] = None,
    model: Annotated[str | None, Parameter(help="provider:model, script:PATH, or the demo's stub.")] = None,
    graph: GraphChoice = None,
    configurable: Configurable = (),
) -> int:
    """Run the conversation; returns the exit code of the worst turn."""
    name = f"chat-{uuid.uuid4().hex[:8]}" if session is None else checked_id("--session", session)
    acts_for = local_user() if user is None else checked_account("--user", user)
    _check_messages(message)
    if len(attach) > MAX_ATTACHMENTS:
        raise CommandError(f"--attach: a message can have at most {MAX_ATTACHMENTS} files", USAGE)
    selected = load_selected_graph(graph).configured(configurable)
    if user and selected.graph.policy.four_eyes:
        raise CommandError("--user: the graph's policy has four_eyes, which has to know who asks: omit --user", USAGE)
    # A named session may exist already, and then keeps its model. So its default model is chosen later, if at all.
    chosen = selected.choose_model(model) if model or session is None else None

    # The prompt is read between the runner's runs, so that Ctrl-C acts differently there than in a turn.
    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        try:
            chat_client, simulator = run_in(runner, _connect(stack, selected, session=name, model=chosen))
            # Say an earlier ``chat`` was killed during a turn. If that process served the graph, the turn has stalled,
            # and ``start`` below continues it. So look for such a turn first, or it might end unseen. A graph without a
            # task queue is from an installed package, such as the demo. Workers serve it, so its turns never stall.
            unfinished = run_in(runner, chat_client.first_unfinished_turn()) if selected.graph.task_queue else None
            selected.start()

            terminal = ChatTerminal(
                runner,
                chat_client,
                simulator,
                settings=selected.settings,
                user=acts_for,
                yes=yes,
                as_json=json_output,
            )
            if unfinished is not None:
                terminal.finish_from(unfinished)
                if message or not sys.stdin.isatty():
                    # The command may be a retry of the killed one. Sending its message again could order twice.
                    raise CommandError("nothing was sent: if the answer above does not cover it, repeat the command")

            for file in attach:
                terminal.attach(file)
            if message:
                return terminal.say_all(message)
            return terminal.converse(_options_to_repeat(graph, user, configurable))
        finally:
            run_in(runner, stack.aclose())


def _options_to_repeat(graph: str | None, user: str | None, configurable: tuple[str, ...]) -> str:
    """Return the options that a later command needs in order to continue this session, each after a space."""
    options = [("--graph", graph), ("--user", user), *(("--configurable", each) for each in configurable)]
    return "".join(f" {option} {shlex.quote(value)}" for option, value in options if value)


def _check_messages(messages: tuple[str, ...]) -> None:
    for number, text in enumerate(messages, start=1):
        if not text.strip() or len(text) > MAX_TEXT:
            raise CommandError(f"-m {number}: a message must have 1 to {MAX_TEXT:,} characters", USAGE)


async def _connect(
    stack: AsyncExitStack, selected: SelectedGraph, *, session: str, model: str | None
) -> tuple[ChatClient, Simulator | None]:
    """Connect to a new or an existing session, and to the simulated providers of its tools, if they have any.

    An existing session keeps its graph and its model. Raises ``CommandError`` if the options name different ones.
    """
    settings = selected.settings
    graph = selected.graph
    endpoints, client, redis = await open_connections(stack, settings, tools=selected.tools)

    began = await read_session(client, session)
    if began is not None:
        # ``authority`` is the graph's name, policy and other rules. A session's id must not be reused to bypass them.
        if began.graph.authority != graph.authority:
            raise CommandError(
                f"session {session!r} continues only with the graph {began.graph.name} and its policy: use the "
                "--graph and --configurable that it began with, or choose another --session",
                USAGE,
            )
        if model not in {None, began.model}:
            raise CommandError(
                f"--model: session {session!r} started with model {began.model}: omit --model, or choose another "
                "--session",
                USAGE,
            )
        model = began.model

    chat_client = ChatClient(
        client=client,
        task_queue=graph.task_queue or endpoints.task_queue,
        session=session,
        graph=graph,
        model=selected.choose_model(None) if model is None else model,
        options=options_of(settings),
        feed=SessionFeed(redis),
    )
    return chat_client, selected.open_simulator(endpoints.world_url, stack)

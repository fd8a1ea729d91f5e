"""``countermand chat``: a conversation with a graph or a team, at a prompt or with ``-m``."""

import asyncio
import re
import uuid
from contextlib import AsyncExitStack
from typing import Annotated

from cyclopts import Parameter
from cyclopts.types import ExistingFile

from countermand.agents.context.attachments import MAX_ATTACHMENTS
from countermand.agents.conversation.client import (
    Chat,
    read_session,
)
from countermand.agents.conversation.state import MAX_TEXT
from countermand.agents.team.definition import Team
from countermand.agents.team.packs import Pack, Simulator, load_tools, pack_of
from countermand.cache.connection import Connection
from countermand.cache.feed import Feed
from countermand.cli.commands.chat.terminal import Terminal
from countermand.cli.options.graphs import GraphChoice, choose_model, choose_responder, choose_team, default_graph
from countermand.cli.terminal.console import (
    USAGE,
    CommandError,
    print_progress,
)
from countermand.cli.terminal.interruption import run_in
from countermand.payloads.encryption import load_cipher
from countermand.runtime.client import connect, options_of
from countermand.runtime.embedded import use_servers
from countermand.saga.model.types import ID_PATTERN
from countermand.settings import Settings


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
    yes: Annotated[bool, Parameter(name="--yes", help="Confirm the request in advance.")] = False,
    json_output: Annotated[
        bool, Parameter(name="--json", help="Print one JSON object per turn, and one per call that waits.")
    ] = False,
    session: Annotated[str | None, Parameter(help="Continue this session, or start one with this name.")] = None,
    model: Annotated[str | None, Parameter(help="provider:model, script:PATH, or a model of a pack.")] = None,
    team: Annotated[str | None, Parameter(help="The team of a new session: a team of a pack, or a YAML file.")] = None,
    graph: GraphChoice = None,
    dry_run: Annotated[bool, Parameter(name="--dry-run", help="Show the planned steps without running them.")] = False,
) -> int:
    """Run the conversation; returns the exit code of the worst turn."""
    name = f"chat-{uuid.uuid4().hex[:8]}" if session is None else session
    _check(name, message)
    if len(attach) > MAX_ATTACHMENTS:
        raise CommandError(f"--attach: a message can have at most {MAX_ATTACHMENTS} files", USAGE)
    if graph or default_graph(team, model):
        settings, tools, _, agents, chosen = choose_responder(graph, team, model)
    else:
        settings = Settings()
        tools = load_tools(settings.tools)
        # An existing session keeps its model and team: the defaults are only needed for a new one.
        agents = choose_team(team, settings) if team or session is None else None
        chosen = choose_model(model, settings) if model or session is None else None
    # The prompt is read between the runner's runs, so that Ctrl-C acts differently there than in a turn.
    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        try:
            talk, simulator = run_in(runner, _connect(stack, settings, tools, session=name, model=chosen, team=agents))
            terminal = Terminal(
                runner, talk, simulator, settings=settings, yes=yes, as_json=json_output, dry_run=dry_run
            )
            for file in attach:
                terminal.attach(file)
            return terminal.say_all(message) if message else terminal.converse(f" --graph {graph}" if graph else "")
        finally:
            run_in(runner, stack.aclose())


def _check(session: str, messages: tuple[str, ...]) -> None:
    """Check the arguments before anything is started."""
    if not re.fullmatch(ID_PATTERN, session):
        raise CommandError("--session: use 1 to 64 letters, digits, dots, underscores or dashes", USAGE)
    for number, text in enumerate(messages, start=1):
        if not text.strip() or len(text) > MAX_TEXT:
            raise CommandError(f"-m {number}: a message must have 1 to {MAX_TEXT:,} characters", USAGE)


async def _connect(
    stack: AsyncExitStack, settings: Settings, tools: Pack, *, session: str, model: str | None, team: Team | None
) -> tuple[Chat, Simulator | None]:
    """Start or continue a session. An existing one keeps its model and team; others are rejected."""
    endpoints = await stack.enter_async_context(use_servers(settings, notify=print_progress))
    cipher = load_cipher(settings.state_folder)
    redis = await stack.enter_async_context(Connection(endpoints.redis_url, cipher=cipher))
    client = await connect(endpoints, settings=settings, tools=tools)
    began = await read_session(client, session)
    graph = team and team.graph
    if began is not None:
        if (graph or began.team.graph) and team != began.team:
            raise CommandError(
                f"--graph: session {session!r} continues only with {began.team.name} and its policy: use those, or "
                "choose another --session",
                USAGE,
            )
        _check_same(session, "--model", model, began.model, f"model {began.model}")
        _check_same(session, "--team", team, began.team, "another team")
        model, team = began.model, began.team
    talk = Chat(
        client=client,
        task_queue=(graph or endpoints).task_queue,
        session=session,
        team=team or choose_team(None, settings),
        model=choose_model(None, settings) if model is None else model,
        options=options_of(settings),
        feed=Feed(redis),
    )
    if simulator := pack_of(client).simulator_for(talk.team, endpoints.world_url):
        stack.push_async_callback(simulator.aclose)
    return talk, simulator


def _check_same(session: str, option: str, given: str | Team | None, original: str | Team, shown: str) -> None:
    """Reject an option that would have no effect."""
    if given not in (None, original):
        raise CommandError(
            f"{option}: session {session!r} started with {shown}: omit {option}, or choose another --session", USAGE
        )

"""``countermand check``: review a graph's declarations, or run a conversation once for each fault at each write."""

import json
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from datetime import timedelta
from pathlib import Path
from typing import Annotated, cast

from cyclopts import Parameter

from countermand.agents.chat.runtime_context import context_for
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.serving.graph_state import ChatGraph
from countermand.agents.langgraph.internals import AnyGraph
from countermand.application.client import Countermand
from countermand.cli.options.graphs import choose_application, default_graph, parse_assignments
from countermand.cli.options.parameters import Configurable
from countermand.cli.options.sagas import checked_account, imported_function, local_user
from countermand.cli.terminal.console import (
    ERROR,
    USAGE,
    CommandError,
    Json,
    confirm,
    print_json,
    print_progress,
    print_result,
    stderr,
    stdout,
)
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import Principal
from countermand.testing.fault_check import run_check
from countermand.testing.fault_injection import InjectedFault
from countermand.testing.fresh_process import ApplicationNames
from countermand.testing.harness import prepare_graph
from countermand.testing.replay.driver import ReplayDriver
from countermand.testing.replay.options import ReplayOptions
from countermand.testing.replay.report import RunReport
from countermand.testing.review.gaps import review
from countermand.testing.review.report import Review

_WARNING = "Your tools will really run, many times. Irreversible effects stay, and so may those of a run that fails."


async def check(
    graph: Annotated[str | None, Parameter(help="Your graph: app:agent, or its name in langgraph.json.")] = None,
    /,
    *,
    message: Annotated[
        tuple[str, ...], Parameter(name=["--message", "-m"], help="A message of the user; can be repeated.")
    ] = (),
    inputs: Annotated[
        tuple[str, ...], Parameter(name="--input", help="Instead of messages: a whole input of the graph, as JSON.")
    ] = (),
    bundle: Annotated[Path | None, Parameter(help="Instead of messages: a bundle from 'replay record'.")] = None,
    state: Annotated[
        str | None,
        Parameter(help="MODULE:FUNCTION that returns what is in effect at your providers. Default: ask the probes."),
    ] = None,
    stage: Annotated[str | None, Parameter(help="MODULE:FUNCTION that prepares the providers before each run.")] = None,
    edit: Annotated[
        str | None, Parameter(help="MODULE:FUNCTION that changes what the conversation has touched, as a person would.")
    ] = None,
    fault: Annotated[list[InjectedFault] | None, Parameter(help="Inject only this fault; can be repeated.")] = None,
    user: Annotated[
        str | None, Parameter(help="The user_id of the graph's context and config. Default: your account.")
    ] = None,
    configurable: Configurable = (),
    yes: Annotated[bool, Parameter(name=["--yes", "-y"], help="Don't ask before the tools run.")] = False,
    json_output: Json = False,
) -> int:
    """Check a graph's declarations, or a conversation; returns the exit code."""
    chosen = graph or default_graph() or "langgraph.json"
    if not any([message, inputs, bundle, state, stage, edit, fault, user, configurable]):
        return _review(chosen, json_output=json_output)
    if [bool(message), bool(inputs), bool(bundle)].count(True) != 1:
        raise CommandError("to run a conversation, pass one of -m TEXT, --input JSON and --bundle FILE", USAGE)

    if bundle is None:
        turns = message or [*map(_parsed, inputs)]
        sagas, loaded = _load(chosen)
        subject, context = _graph_and_context(chosen, sagas, loaded, user, configurable, is_chat=bool(message))
    elif configurable:
        raise CommandError("a bundle has its own config: omit --configurable", USAGE)
    else:
        # A bundle has its own user and context, and its graph is loaded without an API key.
        turns, subject, context, loaded = [bundle], chosen, None, None

    read_state = imported_function("--state", state)
    prepare = imported_function("--stage", stage)
    if edit and not state:
        raise CommandError("--edit needs --state, which shows whether the person's change is still there", USAGE)
    persons_edit = imported_function("--edit", edit)

    if not yes:
        _confirm()
    printer = _RunPrinter(loaded, json_output=json_output)
    report = await run_check(
        subject,
        turns,
        ReplayOptions(state=read_state, stage=prepare, context=context),
        edit=persons_edit,
        faults=fault or [*InjectedFault],
        progress=printer.show_run,
        names=ApplicationNames(chosen, state, stage) if state else None,
        review=printer.show_review,
    )

    if json_output:
        reviewed = printer.review.model_dump(mode="json") if printer.review else {}
        print_json({"passed": report.passed, **report.model_dump(mode="json"), **reviewed})
    else:
        stdout().print(report.summary)
        if state is None:
            stdout().print("Probes see only the effects with a step's key. To see all, pass --state.", soft_wrap=True)
    return 0 if report.passed else ERROR


def _review(chosen: str, *, json_output: bool) -> int:
    # What the user's modules print while they are imported must not spoil the JSON.
    with redirect_stdout(sys.stderr):
        sagas, graph = _load(chosen)
        report = review(graph, sagas)
    text = f"{report}\n\n{report.verdict}"
    print_result({"passed": report.passed, **report.model_dump(mode="json")}, text, as_json=json_output)
    return 0 if report.passed else ERROR


def _load(chosen: str) -> tuple[Countermand, ChatGraph]:
    sagas, loaded, name = choose_application(chosen)
    if loaded is None:
        raise CommandError(f"{name} is a Countermand: name a graph, as in app:agent", USAGE)
    return sagas, loaded


def _graph_and_context(
    chosen: str, sagas: Countermand, loaded: ChatGraph, user: str | None, configurable: Sequence[str], *, is_chat: bool
) -> tuple[AnyGraph, object]:
    principal = Principal(user=checked_account("--user", user or local_user()))
    context = context_for(loaded.context_schema, principal)

    given = parse_assignments("--configurable", configurable)
    values = ServedGraph(name="check", lease=timedelta()).with_configurable(given).configurable_for(principal)
    # The default ``user_id`` must not replace one that the graph was configured with.
    own = (loaded.config or {}).get("configurable", {})
    loaded = loaded.with_config(configurable={key: values[key] for key in values if key in given or key not in own})
    # With ``-m``, the graph gets chat messages, as it would on a worker. With ``--input``, it gets its own input.
    wrapped = prepare_graph(loaded, sagas, served=False)
    try:
        return prepare_graph(wrapped, sagas, served=is_chat), context
    except CountermandError as error:
        problem = f"{chosen} can't take the chat messages of -m: pass the graph's own input with --input JSON"
        raise CommandError(problem, USAGE) from error


def _parsed(given: str) -> object:
    try:
        return json.loads(given)
    except ValueError as error:
        raise CommandError(f"--input {given!r:.60} is not JSON: {error}", USAGE) from error


def _confirm() -> None:
    """Raise ``CommandError`` unless the user confirms that the tools are connected to a test system."""
    if not sys.stdin.isatty():
        raise CommandError(f"{_WARNING} Connect them to a test system, and pass --yes", USAGE)
    if not confirm(stderr(), f"{_WARNING}\nAre they connected to a test system?"):
        raise CommandError("nothing was run", USAGE)


class _RunPrinter:
    """Prints each run when it ends, and then the review of the ``graph``, which is by default the one that has run."""

    def __init__(self, graph: AnyGraph | None, *, json_output: bool) -> None:
        self.review: Review | None = None
        self._graph = graph
        self._json_output = json_output
        self._said: dict[str, str] = {}

    def show_run(self, run: RunReport) -> None:
        if self._json_output:
            print_progress(run.name)
        else:
            stdout().print(run.text(self._said), soft_wrap=True)

    def show_review(self, driver: ReplayDriver) -> None:
        self.review = review(cast("AnyGraph", self._graph or driver.graph), driver.sagas, driver.observations)
        if not self._json_output:
            stdout().print(f"\n{self.review}\n", soft_wrap=True)

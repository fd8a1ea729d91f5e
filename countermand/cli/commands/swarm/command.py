"""``countermand swarm``: run a batch file, one saga per line.

A *swarm* is the workflow that runs a batch. A line's *place* is its index in the batch, and each run of a line is an
*attempt*. A corrected file can be run under the same batch id. A line that this file leaves out is then *withdrawn*.
"""

import asyncio
import re
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import aclosing
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import App, Parameter
from rich.text import Text
from temporalio.client import Client

from countermand.agents.conversation.client import Chat
from countermand.agents.swarm import client as swarms
from countermand.agents.swarm.amendments import STANDARD_INPUT, Duplicates, default_batch_id, find_duplicates
from countermand.agents.swarm.batch_file import BadLine, Batch, BatchInvalid, read_batch
from countermand.agents.swarm.lines import Line, load_lines, split_into_pages
from countermand.agents.swarm.report import Failures, read_failures, read_line, read_report, read_start_state
from countermand.agents.swarm.state import MAX_CONCURRENCY, EndedAttempt, StopAfter, SwarmState, SwarmStatus
from countermand.agents.turn.messages import TurnResult
from countermand.agents.turn.served import ServedGraph
from countermand.cli.commands.chat.display import NOTHING_DONE, plan_table
from countermand.cli.commands.swarm.report import SwarmProgress, as_csv, as_html, failure_line, status_line
from countermand.cli.options.graphs import (
    GraphChoice,
    Responder,
    TeamChoice,
    choose_responder,
    default_graph,
)
from countermand.cli.options.sagas import checked_id, local_user, temporal_client
from countermand.cli.terminal.console import (
    COMMITTED,
    COMPENSATED,
    USAGE,
    CommandError,
    exit_code_of,
    in_json,
    one_line,
    print_json,
    stderr,
    stdout,
    worst,
)
from countermand.cli.terminal.interruption import read_input
from countermand.runtime.client import options_of
from countermand.saga.history.requests import bounded_gather
from countermand.saga.model.policy import in_major_units
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import JsonObject, Principal
from countermand.saga.model.usage import Usage
from countermand.saga.model.wording import counted
from countermand.settings import Settings

swarm = App(name="swarm")

_MAX_IDS = 5
"""The number of ids in a question or an error."""

_MAX_CAUSES = 3
"""The number of causes in a summary; the report has all."""

BatchId = Annotated[str, Parameter(help="The batch's id, as shown by 'swarm run'.")]
Json = Annotated[bool, Parameter(name="--json", help="Print JSON, one line per finished saga.")]


@swarm.command
async def run(
    file: Annotated[str, Parameter(help="JSONL or CSV file; - for standard input.", allow_leading_hyphen=True)],
    /,
    *,
    batch: Annotated[
        str | None, Parameter(help="The batch's id. Default: derived from the file's name and content.")
    ] = None,
    prompt: Annotated[
        str | None, Parameter(help="Make each request of a line's fields, as in 'Refund order {order_id}'.")
    ] = None,
    encoding: Annotated[str, Parameter(help="The file's encoding, such as cp1252 or utf-16.")] = "utf-8",
    concurrency: Annotated[int, Parameter(help=f"Maximum concurrent sagas, 1 to {MAX_CONCURRENCY}.")] = 32,
    stop_after_failures: Annotated[
        str | None,
        Parameter(help="Pause after this many failed lines: N, or P% of all. Default: if they keep failing alike."),
    ] = None,
    again: Annotated[
        bool, Parameter(help="Run lines again that another batch of the same file name already committed.")
    ] = False,
    strict: Annotated[bool, Parameter(help="Run nothing if any line is invalid.")] = False,
    dry_run: Annotated[
        bool, Parameter(help="Only plan a sample, with the real model and simulated effects, and estimate the cost.")
    ] = False,
    model: Annotated[str | None, Parameter(help="The model for lines that name none.")] = None,
    team: TeamChoice = None,
    graph: GraphChoice = None,
    json_output: Json = False,
) -> int:
    """Run a batch file, or resume it. No line takes effect twice.

    Example: countermand swarm run orders.jsonl --graph app:agent
    """
    if not 1 <= concurrency <= MAX_CONCURRENCY:
        raise CommandError(f"--concurrency {concurrency}: use 1 to {MAX_CONCURRENCY}", USAGE)
    stop_after = _stop_after(stop_after_failures)
    # Serving a graph also continues its stalled batches, with real effects. A dry run must not do that.
    responder = choose_responder(graph, team, private=dry_run)
    settings = responder.settings
    chosen = responder.choose_model(model)
    responder.start()

    # A large batch takes half a minute to check, and as long to store; in a pipe, rich prints nothing.
    with stderr().status(Text(one_line(f"checking {file}"))):
        read = _read(file, responder.tools, encoding, prompt)
    read = read.model_copy(update={"lines": responder.check_lines(read.lines)})
    _report_invalid(file, read.bad, as_json=json_output)
    if read.bad and (strict or not read.lines):
        raise _nothing_done(file, read.bad)

    if dry_run:
        code = await plan_sample(responder, chosen, read.lines, as_json=json_output)
        return _counting_invalid_lines(code, read)

    name = checked_id("--batch", batch or default_batch_id(file, read.lines))
    swarms.check_batch_id(name)
    batch_ref, _ = split_into_pages(name, read.lines)
    # Piped input with an explicit batch id has no file name to compare with other batches.
    file_name = "" if batch and file == STANDARD_INPUT else Path(file).name
    queue = swarms.queue_of_swarms(responder.task_queue)

    async with temporal_client(settings) as client:
        if file_name and not again:
            # An edited file gets another batch id by default, so its unchanged lines would take effect again.
            duplicates = await find_duplicates(client, file_name, name, read.lines)
            _confirm_duplicates(file, duplicates, len(read.lines), as_json=json_output)

        state = SwarmState(
            batch=batch_ref,
            file=file_name,
            model=chosen,
            graph=responder.graph,
            principal=Principal(user=local_user()),
            options=options_of(settings),
            concurrency=concurrency,
            stop_after=stop_after,
        )
        try:
            with stderr().status(f"storing {len(read.lines):,} lines"):
                await swarms.start(client, name, read.lines, state, task_queue=queue)
        except swarms.AlreadyPlaced as error:
            # A corrected file has changed lines that may already have had their effects.
            _report_invalid(file, error.refused, as_json=json_output)
            raise _nothing_done(file, error.refused) from error
        except swarms.SwarmConflict as error:
            raise CommandError(f"{file}: {error}", USAGE) from error
        code = await _watch(client, name, as_json=json_output)

    if read.bad and not json_output:
        stderr().print(f"{_count(read.bad)} did not run: see above", style="red")
    return _counting_invalid_lines(code, read)


def _counting_invalid_lines(code: int, batch: Batch) -> int:
    """Return the exit code of a batch's sagas, or that for invalid input if the file has bad lines and it is worse."""
    return worst([code, USAGE]) if batch.bad else code


@swarm.command
async def resume(
    batch: BatchId,
    /,
    *,
    retry_failed: Annotated[bool, Parameter(help="Also retry lines that were undone or had no effect.")] = False,
    team: TeamChoice = None,
    graph: GraphChoice = None,
    json_output: Json = False,
) -> int:
    """Resume a batch and watch it.

    Example: countermand swarm resume orders-1a2b3c4d --retry-failed
    """
    # The user's own graph or team has to be served by this process. Workers serve the graph of an installed package.
    responder = None
    if graph or team or default_graph():
        responder = choose_responder(graph, team)
        responder.start()
    settings = responder.settings if responder else Settings()

    async with temporal_client(settings) as client:
        start = await read_start_state(client, batch)
        task_queue = settings.task_queue
        # The graph of a toolset has no task queue of its own, and needs no check: every worker serves it.
        if start and start.graph.task_queue:
            _check_graph_is_served(batch, start.graph, responder)
            task_queue = start.graph.task_queue
        await swarms.resume(client, batch, retry=retry_failed, task_queue=swarms.queue_of_swarms(task_queue))
        return await _watch(client, batch, as_json=json_output)


def _check_graph_is_served(batch: str, needed: ServedGraph, responder: Responder | None) -> None:
    """Refuse a graph other than the batch's own. If no graph was named, only warn, since a worker may serve it."""
    if responder is None:
        hint = f"batch {batch} needs its graph {needed.name}: unless a worker serves it, pass --graph or --team"
        stderr().print(hint, style="yellow", soft_wrap=True)
    elif needed.task_queue != responder.task_queue or needed.name != responder.graph.name:
        raise CommandError(f"batch {batch} runs another graph: pass --graph or --team for {needed.name}", USAGE)


@swarm.command
async def status(batch: BatchId, /, *, json_output: Json = False) -> int:
    """Show a batch's progress.

    Example: countermand swarm status orders-1a2b3c4d
    """
    async with temporal_client() as client:
        now = await swarms.status(client, batch)
        await _print_status(client, now, as_json=json_output)
    return worst([exit_code_of(state) for state in now.states])


@swarm.command
async def pause(batch: BatchId, /, *, json_output: Json = False) -> int:
    """Start no further lines; running ones finish.

    Example: countermand swarm pause orders-1a2b3c4d
    """
    async with temporal_client() as client:
        await swarms.pause(client, batch)
        await _print_status(client, await swarms.status(client, batch), as_json=json_output)
    return COMMITTED


@swarm.command
async def cancel(
    batch: BatchId,
    /,
    *,
    reason: Annotated[str, Parameter(help="The reason, which is recorded.")] = "cancelled by an operator",
    json_output: Json = False,
) -> int:
    """Start no further lines, undo the running ones, and wait until they are undone.

    Example: countermand swarm cancel orders-1a2b3c4d
    """
    async with temporal_client() as client:
        await swarms.cancel(client, batch, reason)
        return await _watch(client, batch, as_json=json_output)


@swarm.command
async def report(
    batch: BatchId,
    /,
    *,
    form: Annotated[Literal["json", "csv", "html"], Parameter(name="--format", help="The report's format.")] = "json",
    output: Annotated[Path | None, Parameter(help="The file to write. Default: standard output.")] = None,
) -> int:
    """Write a batch's report.

    Example: countermand swarm report orders-1a2b3c4d --format html --output orders.html
    """
    async with temporal_client() as client:
        batch_report = await read_report(client, batch)

    match form:
        case "json":
            written = in_json(batch_report.model_dump_json(indent=2)) + "\n"
        case "csv":
            written = as_csv(batch_report)
        case "html":
            written = as_html(batch_report)

    if output is None:
        sys.stdout.write(written)
    else:
        output.write_text(written, "utf-8")
    return worst([exit_code_of(state) for state in batch_report.states])


async def _watch(client: Client, batch: str, *, as_json: bool) -> int:
    """Show a swarm until it ends or pauses, then its main causes of failure. Returns the worst line's exit code."""
    start = await read_start_state(client, batch)
    # A graph with a task queue is the user's own, and this process may be the only one that serves it.
    if start and start.graph.task_queue:
        after_exit = (
            f"batch {batch} continues only while its graph {start.graph.name} is served: run this command again"
        )
    else:
        after_exit = f"batch {batch} continues in the background: see 'countermand swarm status {batch}'"

    try:
        codes = await _show_progress(client, batch, as_json=as_json)
    except asyncio.CancelledError:
        stderr().print(after_exit, soft_wrap=True)
        raise

    failures = await _main_failures(client, batch)
    if not as_json:
        for failure in failures:
            stderr().print(failure_line(failure), style="yellow", soft_wrap=True)
    elif failures:
        print_json({"failures": [failure.model_dump(mode="json") for failure in failures]})
    return worst(codes)


async def _show_progress(client: Client, batch: str, *, as_json: bool) -> list[int]:
    """Show a swarm's progress until it ends or pauses, and return an exit code for each line that was not withdrawn."""
    lines: Sequence[Line] = ()
    code_by_place: dict[int, int] = {}
    with SwarmProgress(stderr(), batch, quiet=as_json) as progress:
        async with aclosing(swarms.watch(client, batch)) as updates:
            async for now, ended in updates:
                progress.show(now)
                if not lines:
                    lines = await load_lines(client, now.batch)
                if not code_by_place:
                    # A line that never starts counts as undone, so that a paused batch does not exit with success.
                    places = set(range(len(lines))).difference(now.withdrawn)
                    code_by_place = dict.fromkeys(places, COMPENSATED)

                for attempt in ended:
                    if attempt.place in code_by_place:
                        code_by_place[attempt.place] = exit_code_of(attempt.state)
                if as_json:
                    await _print_lines(client, batch, lines, ended)
    return list(code_by_place.values())


async def _print_lines(client: Client, batch: str, lines: Sequence[Line], ended: Sequence[EndedAttempt]) -> None:
    """Print the report's line for each attempt that has ended, as JSON."""
    reported = await bounded_gather(lambda attempt: read_line(client, batch, lines[attempt.place], attempt), ended)
    for line in reported:
        print_json(line.model_dump(mode="json"))


async def _main_failures(client: Client, batch: str) -> Sequence[Failures]:
    return (await read_failures(client, batch))[:_MAX_CAUSES]


async def _print_status(client: Client, now: SwarmStatus, *, as_json: bool) -> None:
    failures = await _main_failures(client, now.batch.id)
    if as_json:
        fields = now.model_dump(mode="json", exclude={"batch": {"pages"}})
        print_json({**fields, "failures": [failure.model_dump(mode="json") for failure in failures]})
    else:
        stdout().print(status_line(now), *map(failure_line, failures), sep="\n", soft_wrap=True)


def _confirm_duplicates(file: str, same: Duplicates | None, lines: int, *, as_json: bool) -> None:
    """Ask whether to run lines again that another batch already committed.

    Raises:
        CommandError: The answer is no, or there is no terminal.
    """
    if same is None:
        return

    ids = ", ".join(line.id for line in same.lines[:_MAX_IDS])
    if len(same.lines) > _MAX_IDS:
        ids += ", …"
    what = f"{file}: {len(same.lines):,} of {lines:,} lines are also in batch {same.batch} ({ids})"

    can_ask = sys.stdin.isatty() and not as_json
    if can_ask and _yes(f"{what}. Place them again?"):
        return
    raise CommandError(
        f"{what}: use --batch {same.batch} to run only the others, or --again to place all; nothing was done", USAGE
    )


def _yes(question: str) -> bool:
    stderr().print(f"{question} [y/N] ", end="", soft_wrap=True)
    try:
        return read_input().strip().lower() in {"y", "yes"}
    except EOFError:
        return False


def _nothing_done(file: str, bad: Sequence[BadLine]) -> CommandError:
    return CommandError(f"{file}: {_count(bad)}, see above: nothing was done", USAGE)


def _count(bad: Sequence[BadLine]) -> str:
    # A line is listed once for each of its problems.
    return counted(len({line.number for line in bad}), "invalid line")


def _report_invalid(file: str, bad: Sequence[BadLine], *, as_json: bool) -> None:
    for line in bad:
        if as_json:
            print_json({"bad": line.model_dump(mode="json")})
        else:
            stderr().print(one_line(f"{file}:{line.number}: {line.field}: {line.reason}"), style="red", soft_wrap=True)


def _read(file: str, toolset: Toolset, encoding: str, prompt: str | None) -> Batch:
    try:
        if file == "-":
            return read_batch(sys.stdin.buffer, toolset, name=file, encoding=encoding, prompt=prompt)
        with Path(file).open("rb") as source:
            return read_batch(source, toolset, name=file, encoding=encoding, prompt=prompt)
    except BatchInvalid as error:
        raise CommandError(str(error), USAGE) from error
    except OSError as error:
        raise CommandError(
            f"{file}: {error.strerror}: use a JSONL or CSV file, or - for standard input", USAGE
        ) from error


def _stop_after(given: str | None) -> StopAfter | None:
    """Parse ``--stop-after-failures``: a positive number of lines, such as 20, or a percentage, such as 2.5%."""
    if given is None:
        return None
    if re.fullmatch(r"\d{1,6}", given) and int(given) > 0:
        return StopAfter(lines=int(given))
    if re.fullmatch(r"\d{1,3}(\.\d+)?%", given):
        percent = float(given.removesuffix("%"))
        if 0 < percent <= 100:  # noqa: PLR2004 - percent
            return StopAfter(percent=percent)
    raise CommandError(f"--stop-after-failures {given!r}: use a number of lines, or a percentage such as 5%", USAGE)


# ``countermand swarm run --dry-run``: plan a sample of a batch, and estimate the cost of all of it.


async def plan_sample(responder: Responder, model: str, lines: Sequence[Line], *, as_json: bool) -> int:
    """Show the plans of the first, the middle and the last line, and the estimate; returns the exit code."""
    results: list[TurnResult] = []
    async with temporal_client(responder.settings) as client:
        for place in sorted({0, len(lines) // 2, len(lines) - 1}):
            line = lines[place]
            chat = Chat(
                client=client,
                task_queue=responder.task_queue,
                session="dry-run",
                model=line.model or model,
                graph=responder.graph,
                options=options_of(responder.settings),
            )
            result = await chat.plan(line.text, by=local_user())
            results.append(result)
            _show_plan(line, result, as_json=as_json)

    code = worst([exit_code_of(result.saga.state) for result in results])
    # A sample that has failed has stopped early, so an estimate from it would be too low.
    costs = _estimate(results, len(lines)) if code == COMMITTED else None
    if as_json:
        print_json({"requests": len(lines), "planned": len(results), "estimate": costs})
    elif costs is None:
        stdout().print(f"{counted(len(lines), 'request')}. No estimate: a sample has failed.\n{NOTHING_DONE}")
    else:
        basis = f"{counted(len(lines), 'request')}. If they cost on average as much as the {len(results)} above:"
        parts = ("  " + one_line(f"{name}: {cost}") for name, cost in costs.items())
        stdout().print(basis, *parts, NOTHING_DONE, sep="\n", soft_wrap=True)
    return code


def _show_plan(line: Line, result: TurnResult, *, as_json: bool) -> None:
    if as_json:
        fields = result.model_dump(mode="json", include={"plan", "usage", "saga"})
        print_json({"number": line.number, "id": line.id, "text": line.text, **fields})
        return
    stdout().print(one_line(f"line {line.number}: {line.text}"), style="bold", soft_wrap=True)
    if result.plan:
        stdout().print(plan_table(result.plan))
    if cause := result.saga.cause:
        stdout().print(one_line(f"it would fail: {cause.message}"), style="yellow", soft_wrap=True)
    elif not result.plan:
        stdout().print(one_line(f"no step: {result.text}"), soft_wrap=True)


def _estimate(sample: Sequence[TurnResult], requests: int) -> JsonObject:
    """Estimate, in words, what each model and the steps would cost if all requests were like the sample."""
    usage_by_model: dict[str, Usage] = {}
    price_by_currency = Counter[str]()
    for result in sample:
        for model, usage in result.usage.items():
            usage_by_model[model] = usage_by_model.get(model, Usage()).plus(usage)
        for step in result.plan:
            if step.price:
                price_by_currency[step.price.currency] += step.price.amount

    factor = Decimal(requests) / len(sample)
    estimate: JsonObject = {f"model {model}": _scaled_usage(usage, factor) for model, usage in usage_by_model.items()}
    if not estimate:
        estimate["models"] = "no call was seen"

    amounts = [in_major_units(round(amount * factor), currency) for currency, amount in price_by_currency.items()]
    if amounts:
        estimate["steps"] = f"about {' and '.join(amounts)}, by the prices that tools declare"
    else:
        estimate["steps"] = "no tool has declared a price"
    return estimate


def _scaled_usage(usage: Usage, factor: Decimal) -> str:
    """Describe a model's usage multiplied by a factor: its calls, its tokens and its cost."""
    calls = round(usage.requests * factor)
    tokens = round((usage.input_tokens + usage.output_tokens) * factor)
    shown_tokens = f"{tokens:,}" if tokens else "uncounted"
    cost = "price unknown"
    if usage.cost:
        cost = str(usage.cost.model_copy(update={"amount": usage.cost.amount * factor}))
    return f"about {counted(calls, 'call')}, {shown_tokens} tokens, {cost}"

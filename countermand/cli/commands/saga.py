"""``countermand saga``: list and show sagas, and make an operator's decisions about them."""

import asyncio
import shlex
from typing import Annotated, Literal

from cyclopts import App, Parameter
from pydantic import ValidationError
from rich.table import Table
from temporalio.client import Client

from countermand.application.lists import Page, as_listed, find_sagas
from countermand.cli.commands.overview import INDEXING, overview, retry, revocations, scoped
from countermand.cli.commands.revoke import FilterOptions, revoke
from countermand.cli.options.graphs import serve_local_undos
from countermand.cli.options.parameters import GraphChoice
from countermand.cli.options.sagas import (
    NEEDS_WORKER,
    By,
    Limit,
    SagaId,
    how_to_grant,
    own_queues,
    reading_client,
    temporal_client,
    who_decides,
)
from countermand.cli.terminal.console import (
    COMMITTED,
    ERROR,
    NEEDS_ATTENTION,
    USAGE,
    CommandError,
    Json,
    exit_code_of,
    one_line,
    print_json,
    print_result,
    remarks,
    stderr,
    stdout,
    with_hint,
)
from countermand.runtime.client import options_of
from countermand.saga.history.described_tools import tools_for
from countermand.saga.history.load import all_steps
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision
from countermand.saga.ledger.handover import is_caused_by
from countermand.saga.ledger.steps import RecordedStep, amounts_by_step
from countermand.saga.model.access import TenantScope
from countermand.saga.model.conflicts import in_words, shown_fields
from countermand.saga.model.exception_formatting import as_one_line, counted
from countermand.saga.model.ids import application_of
from countermand.saga.model.pending import StepCompletion
from countermand.saga.model.policy import in_major_units
from countermand.saga.model.reports import CauseKind, CompensationStatus, Residual, SagaState
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.saga.model.types import (
    ANONYMOUS,
    JSON_OBJECT,
    CallOutcome,
    ProbeAnswer,
    SagaOptions,
)
from countermand.saga.records.facts import ending_of
from countermand.saga.records.listing import search_sagas
from countermand.saga.records.money import MoneyKind, by_currency
from countermand.saga.records.search import SagaListItem, SagaQuery, amount_of, call_in_words, result_in_words
from countermand.saga.records.store import records_of
from countermand.saga.recovery.completion_delivery import complete as complete_step
from countermand.saga.recovery.guidance import Offer, decision_in_words, guidance_for, offers_for, outcome_of
from countermand.saga.recovery.janitor import SweepInput, janitor_health, sweep
from countermand.saga.recovery.reconcile import ReconciliationReport, RepairReport, repair
from countermand.saga.recovery.reconcile import reconcile as compare
from countermand.saga.recovery.saga_reader import SagaDetail, SagaNotFound, read_saga
from countermand.saga.recovery.send import after_first_round, decide
from countermand.saga.recovery.stuck import SagaBacklog, StuckWorkflow, read_backlog, stuck_workflows
from countermand.saga.workflows.model_calls import usage_in
from countermand.servers.access.users import account_of
from countermand.settings import Settings

_WATCH_INTERVAL = 10
"""Seconds between two sweeps of ``recover --watch``."""


# ``countermand saga recover``: run the janitor's sweep now, or show its status.


async def recover(
    *,
    saga: Annotated[str | None, Parameter(help="Recover only this saga.")] = None,
    status: Annotated[
        bool, Parameter(help="Only show the janitor's last sweep, and stuck workflows with their cause and the fix.")
    ] = False,
    watch: Annotated[bool, Parameter(help="Sweep again every 10 seconds, until Ctrl-C.")] = False,
    json_output: Annotated[bool, Parameter(name="--json", help="Print one JSON object per sweep.")] = False,
) -> int:
    """Undo what terminated or timed-out sagas left behind. The janitor does this automatically.

    Example: countermand saga recover --saga chat-1a2b3c4d/t2
    """
    async with temporal_client() as client:
        if status:
            return await _show_status(client, as_json=json_output)
        while True:
            code = await _sweep_once(client, saga, as_json=json_output)
            if not watch:
                return code
            await asyncio.sleep(_WATCH_INTERVAL)


async def _sweep_once(client: Client, saga_id: str | None, *, as_json: bool) -> int:
    """Run the janitor's sweep, wait for the recoveries that it starts, and show how they ended."""
    done = await sweep(client, SweepInput(saga_id=saga_id, options=SagaOptions()))
    reports = [report for lost in done.recovered if (report := await after_first_round(client, lost))]

    if as_json:
        print_json({**done.model_dump(mode="json"), "sagas": reports})
    else:
        stdout().print(f"{done.examined} sagas ended without an outcome, {len(reports)} of them recovered.")
        for report in reports:
            stdout().print(f"  {report.id}: {report.state}")
        for problem in (*done.problems, *done.stuck):
            stderr().print(f"  {problem}", style="red")
    return ERROR if done.problems or done.stuck else 0


async def _show_status(client: Client, *, as_json: bool) -> int:
    """Show the janitor's health, the stuck workflows and the unfinished rollbacks, and return the exit code."""
    janitor = await janitor_health(client)
    stuck: list[StuckWorkflow] = []
    backlog = SagaBacklog()
    # Without a janitor, the namespace was never set up, and lacks the search attributes of these two queries.
    if janitor.last_sweep:
        stuck = await stuck_workflows(client)
        backlog = await read_backlog(client)

    if stuck or backlog.needs_attention:
        code = NEEDS_ATTENTION
    elif janitor.problem:
        code = ERROR
    else:
        code = 0

    if as_json:
        print_json({**janitor.model_dump(mode="json"), "backlog": backlog, "stuck": stuck})
        return code

    for workflow in stuck:
        stderr().print(f"  stuck ({workflow.cause}): {workflow.line}", style="red")
    # A janitor without a last sweep always has a problem. The second test is for the type checker.
    if janitor.problem or janitor.last_sweep is None:
        raise CommandError(janitor.problem, code)

    line = f"The janitor last swept at {janitor.last_sweep.isoformat(timespec='seconds')}."
    if stuck:
        line += f" Stuck workflows: {len(stuck)}."
    stdout().print(line)
    if backlog != SagaBacklog():
        stdout().print(
            f"Sagas that need attention: {backlog.needs_attention}; still rolling back: {backlog.rolling_back}; "
            f"not in the audit log yet: {backlog.audit_appends}.",
            soft_wrap=True,
        )
    return code


# ``countermand saga reconcile``: compare the providers' records with the sagas.


async def reconcile(
    *,
    with_repair: Annotated[bool, Parameter(name="--repair", help="Start repairs.")] = False,
    json_output: Json = False,
) -> int:
    """Compare the providers' records with the sagas. Changes nothing without --repair.

    Finds effects without a saga, missing and double effects, other amounts, and undos that were reported but did not
    happen. Exits with 4 if there are any. --repair starts recoveries, and holds everything else for an operator to
    decide with 'countermand saga resolve'.

    Example: countermand saga reconcile --json
    """
    settings = Settings()
    async with temporal_client() as client:
        queues = own_queues(settings)
        # A repair runs undos, and only the workers on the application's own queue have those.
        queue = queues[0]
        reconciliation = await compare(client, queues)
        repairs = None
        if with_repair:
            repairs = await repair(client, reconciliation, task_queue=queue, options=options_of(settings))
    if json_output:
        print_json({**reconciliation.model_dump(mode="json"), "repairs": repairs})
    else:
        _show_reconciliation(reconciliation, repairs)
    return NEEDS_ATTENTION if reconciliation.findings else COMMITTED


def _show_reconciliation(reconciliation: ReconciliationReport, repairs: RepairReport | None) -> None:
    console = stdout()
    differences = counted(len(reconciliation.findings), "difference")
    effects = counted(reconciliation.effects, "effect")
    console.print(f"Compared {effects} with {counted(reconciliation.sagas, 'saga')}: {differences}.")
    _show_omissions(reconciliation)
    if reconciliation.findings:
        table = Table("finding", "tool", "key", "id", "amount", "detail")
        for finding in reconciliation.findings:
            amount = "" if finding.amount is None else in_major_units(finding.amount, finding.currency or "")
            table.add_row(finding.kind, finding.tool, finding.key, finding.id, amount, finding.detail)
        console.print(table)

    if repairs is None:
        if reconciliation.findings:
            console.print("Nothing was changed; run again with --repair to start the repairs.")
        return
    for saga_id in repairs.recovered:
        console.print(f"recovering {saga_id}")
    for saga_id in repairs.held:
        console.print(f"held for an operator: countermand saga show {saga_id}")
    for key in repairs.by_hand:
        console.print(f"repair manually at the provider: {key}")


def _show_omissions(reconciliation: ReconciliationReport) -> None:
    """Say what was not compared, so that "0 differences" is not taken for more than it is."""
    console = stdout()
    if reconciliation.unlisted:
        console.print(f"Not compared: {', '.join(reconciliation.unlisted)}. Declare list_effects=.")
    if reconciliation.foreign:
        console.print(
            f"Not compared: the sagas of other applications, on {', '.join(reconciliation.foreign)}. "
            "Run it for each, with its COUNTERMAND_APP."
        )
    if reconciliation.expired:
        console.print(
            f"Not compared: {counted(reconciliation.expired, 'effect')} whose saga's record has expired or was erased."
        )


# ``countermand saga``: list and show sagas, and make an operator's decisions about them.


saga = App(name="saga")
saga.command(overview)
saga.command(recover)
saga.command(reconcile)
saga.command(revoke)
saga.command(revocations)
saga.command(retry)


@saga.command(name="list")
async def list_(
    *text: Annotated[str, Parameter(help="Words to find: a number, an address, a cause, a line or a batch.")],
    state: Annotated[SagaState | None, Parameter(help="Only sagas in this state.")] = None,
    ending: Annotated[str | None, Parameter(help="Only those with this ending of 'saga overview'.")] = None,
    money: Annotated[str | None, Parameter(help="Only those with such money, as 'owed', or 'unknown'.")] = None,
    failure: Annotated[str | None, Parameter(help="Only those with this failure of 'saga overview'.")] = None,
    filters: FilterOptions = FilterOptions(),  # noqa: B008 - frozen
    limit: Limit = 50,
    json_output: Json = False,
) -> int:
    """List or search the sagas that have made a change, newest first, in all tenants unless you name one.

    Example: countermand saga list 57123
    """
    figures = {"ending": ending, "money": money, "failure": failure}
    scope, search = scoped(filters, SagaQuery, text=" ".join(text), state=state, **figures)
    async with reading_client() as (client, has_workers):
        # The limit of a search is for requests over HTTP.
        found = await _search(client, scope, search.model_copy(update={"limit": limit}))
        janitor = await janitor_health(client) if has_workers else None
    if json_output:
        print_json([*map(as_listed, found.items)])
    else:
        stdout().print(_as_table(found.items) if found.items else "No sagas found.")
    if found.has_more:
        stderr().print(f"There are more than {limit:,}: narrow the search, or raise --limit.", style="yellow")
    if janitor and janitor.problem:
        remarks(as_json=json_output).print(f"warning: {janitor.problem}", style="yellow")
    return COMMITTED


async def _search(client: Client, scope: TenantScope | None, search: SagaQuery) -> Page[SagaListItem]:
    issuer = Settings().oidc_issuer
    accounts = [account_of(issuer, search.text)] if issuer else []
    if search.ending or search.money or search.failure:
        await with_hint(stderr(), INDEXING, records_of(client).index_facts(client))
    return await with_hint(stderr(), INDEXING, find_sagas(client, scope, search, accounts))


def _as_table(sagas: list[SagaListItem]) -> Table:
    table = Table("saga", "state", "user", "application", "started (UTC)", "what it did")
    for item in sagas:
        is_revoked = is_caused_by(CauseKind.REVOKED, item.cause)
        tenant = "" if item.tenant == ANONYMOUS.tenant else f" ({item.tenant})"
        table.add_row(
            item.name,
            f"{item.state} (revoked)" if is_revoked else item.ending,
            f"{item.user or ''}{tenant}",
            application_of(item.task_queue),
            f"{item.started:%Y-%m-%d %H:%M:%S}",
            one_line(_what_it_did(item)),
        )
    return table


def _what_it_did(item: SagaListItem) -> str:
    """A saga's summary, with what has failed last and the money that is at stake."""
    if item.facts is None:
        return item.summary
    parts = [item.summary or item.facts.said]
    for failure in item.facts.failures[-1:]:
        subject = f"the undo of {failure.tool}" if failure.of == "undo" else failure.tool or "it"
        parts.append(f"{subject} failed: {failure.message}")
    parts += [f"{amount} still owed" for amount in by_currency(item.facts.money[MoneyKind.OWED])]
    parts += [f"{amount} in doubt" for amount in by_currency(item.facts.money[MoneyKind.IN_DOUBT])]
    return "; ".join(filter(None, parts))


@saga.command
async def show(
    saga_id: Annotated[str, Parameter(help="The saga's id, or an id that only it has, such as its order's number.")],
    /,
    *,
    json_output: Json = False,
) -> int:
    """Show what a saga has done, why it is in its state, and what to do next. The exit code corresponds to that state.

    Example: countermand saga show chat-1a2b3c4d/t2
    """
    async with reading_client() as (client, has_workers):
        detail = await _read_by_any_id(client, saga_id, queries=has_workers)
        usage_by_model = await usage_in(client, detail.id)
        described = await tools_for(client, detail.id)
        ending, answer = await _why_empty(client, detail)

    if json_output:
        print_json({**detail.model_dump(mode="json"), "usage": usage_by_model})
    else:
        _show_saga(detail, tools_of(client), described, ending)
        if answer:
            stdout().print(f"The agent answered: {one_line(answer)}", soft_wrap=True)
        for model, used in usage_by_model.items():
            stdout().print(f"{model}: {used}")

    if detail.running or not detail.state:
        # There is no final state to report.
        return 0
    return exit_code_of(detail.state)


async def _read_by_any_id(client: Client, given: str, *, queries: bool) -> SagaDetail:
    try:
        return await read_saga(client, given, queries=queries)
    except SagaNotFound:
        found = await search_sagas(client, None, SagaQuery.model_construct(id=given, limit=2)) if given else []
        if len(found) != 1:
            raise
        return await read_saga(client, found[0].name, queries=queries)


async def _why_empty(client: Client, detail: SagaDetail) -> tuple[str, str]:
    """The ending of a request that has committed without an effect, and its agent's answer; otherwise empty texts."""
    is_committed = detail.state is SagaState.COMMITTED and not detail.running
    record = await records_of(client).find_even_if_empty(client, detail.id) if is_committed else None
    if record is None or not record.is_empty:
        return "", ""
    from countermand.agents.batch.outcomes import read_result  # noqa: PLC0415 - as the next
    from countermand.agents.chat.turn_io import TurnResult  # noqa: PLC0415 - it imports LangChain

    result = await read_result(client, detail.id, TurnResult)
    return ending_of(record), result.text if result else ""


def _show_saga(detail: SagaDetail, tools: Toolset, described: Toolset, ending: str) -> None:
    """Print a saga's state and its steps, whatever it waits for or has left undone, and the next step.

    Only the ``tools`` know their money. The ``described`` ones know their summaries without the application's code.
    """
    console = stdout()
    running = ", running" if detail.running else ""
    console.print(f"{detail.id}: {detail.state or 'unknown'}{running}")
    guidance = guidance_for(detail.state, detail.cause, detail.residuals, ending)
    console.print(one_line(f"{guidance.cause} {guidance.meaning} {guidance.remains}"), soft_wrap=True)

    table = Table("step", "tool", "about", "returned", "outcome", "undo", "seconds", "money")
    for step in detail.steps:
        table.add_row(*_row(step, tools, described))
    if detail.steps:
        console.print(table)

    _show_step_details(detail)
    waits = [*detail.lock_waits, *(f"{pending.key}: {pending}" for pending in detail.pending)]
    waits += [f"{request.tool} waits for an approval: {how_to_grant(request)}" for request in detail.approvals]
    for wait in waits:
        console.print(one_line(str(wait)), style="yellow", soft_wrap=True)
    offers = offers_for(detail.residuals, detail.choices)
    for residual in reversed(detail.residuals):
        _show_residual(detail, residual.for_operator(), offers[residual.step_no])
    console.print(f"Next: {guidance.next_step}", soft_wrap=True)


def _show_step_details(detail: SagaDetail) -> None:
    lines: list[str] = []
    for step in detail.steps:
        if step.call.locks:
            lines.append(f"locks of step {step.no}: {', '.join(step.call.locks)}")
        if step.call.resends:
            lines.append(f"resends of step {step.no} without a key: {step.call.resends}")
        if step.vouched_by:
            lines.append(f"step {step.no}: {step.vouched_by} has vouched that its effect is gone")
    lines += [f"step {repeat.no}: {repeat.tool} was done before, and was not repeated" for repeat in detail.repeated]
    lines += [*map(str, detail.replacements), *map(decision_in_words, detail.decisions)]
    for line in lines:
        stdout().print(one_line(line), soft_wrap=True)


def _show_residual(detail: SagaDetail, residual: Residual, offers: list[Offer]) -> None:
    """Show what an operator needs to find an effect at its provider, and the commands that decide it."""
    console = stdout()
    console.print(f"not undone: step {residual.step_no}, {one_line(residual.message)}", style="red", soft_wrap=True)

    lines: list[str] = []
    if residual.conflict:
        lines += [str(difference) for difference in residual.conflict.differences]
    for step in detail.steps:
        if step.call.step_key == residual.key:
            lines.append(f"arguments: {in_words(shown_fields(step.args))}")
            lines.append(f"result: {_result_in_full(step)}")
            lines.append(f"key: {residual.key}; user: {step.call.principal.user or 'none'}")
    for offer in offers:
        option = f"--{offer.choice.replace('_', '-')}{' --reason TEXT' if offer.needs_reason else ''}"
        lines.append(f"{offer.label}: countermand saga resolve {shlex.quote(detail.id)} {residual.step_no} {option}")

    for line in lines:
        console.print(f"  {one_line(line)}", soft_wrap=True)


def _result_in_full(step: RecordedStep) -> str:
    if step.result is None:
        return repr(step.answer) if step.answer else "none"
    fields = shown_fields(step.result)
    # A result that is not an object, such as a text, is recorded under this name.
    if fields.keys() == {"result"}:
        return repr(fields["result"])
    return in_words(fields)


def _row(step: RecordedStep, tools: Toolset, described: Toolset) -> list[str]:
    """Return a step's cells in the table of ``saga show``."""
    # Looking up a tool imports the application, which only a step with money is worth.
    amount = amount_of(step, tools) if amounts_by_step([step]) else None
    return [
        str(step.no),
        step.tool,
        one_line(call_in_words(step, described)),
        one_line(result_in_words(step)),
        _shown_outcome(step),
        f"{step.compensation}, verified" if step.verified else step.compensation,
        f"{(step.ended - step.started).total_seconds():.2f}" if step.ended and step.started else "",
        str(amount or ""),
    ]


def _shown_outcome(step: RecordedStep) -> str:
    """Return a step's outcome, refined by what its probe has found and by whether its result is still pending."""
    probe_found_nothing = step.outcome is CallOutcome.UNKNOWN and step.probe is ProbeAnswer.NOT_LANDED
    # The call got no response, and its probe found no effect. If the saga needed no undo, the call counts as refused.
    # Otherwise the request could still arrive after the probe, so the outcome remains unknown.
    if probe_found_nothing and step.compensation is CompensationStatus.NONE:
        return CallOutcome.REFUSED
    # If it is the undo that the provider has not finished, the call's own outcome is known.
    if step.pending and not step.pending.undo:
        return "pending"
    return step.outcome


@saga.command
async def resolve(
    saga_id: SagaId,
    step: Annotated[int, Parameter(help="The number of the step that was not undone.")],
    /,
    *,
    retry: Annotated[bool, Parameter(help="Retry the undo.")] = False,
    keep: Annotated[bool, Parameter(help="In a conflict: let the other change stand.")] = False,
    overwrite: Annotated[bool, Parameter(help="In a conflict: undo the call over the other change.")] = False,
    done_by_hand: Annotated[bool, Parameter(help="Vouch that its effect is gone; requires --reason.")] = False,
    despite_probe: Annotated[bool, Parameter(help="With --done-by-hand: also if its probe finds the effect.")] = False,
    give_up: Annotated[bool, Parameter(help="Leave the effect in place; requires --reason.")] = False,
    accept: Annotated[
        bool, Parameter(help="Keep all effects, and count the saga as committed; requires --reason.")
    ] = False,
    graph: GraphChoice = None,
    by: By = None,
    reason: Annotated[str, Parameter(help="Why.")] = "",
    json_output: Json = False,
) -> int:
    """Decide about a step that could not be undone.

    Example: countermand saga resolve chat-1a2b3c4d/t2 7 --retry
    """
    flags = {
        ResidualAction.RETRY: retry,
        ResidualAction.KEEP: keep,
        ResidualAction.OVERWRITE: overwrite,
        ResidualAction.DONE_BY_HAND: done_by_hand,
        ResidualAction.GIVE_UP: give_up,
        ResidualAction.ACCEPT: accept,
    }
    chosen = [choice for choice, wanted in flags.items() if wanted]
    if len(chosen) != 1:
        raise CommandError(
            "choose exactly one of --retry, --keep, --overwrite, --done-by-hand, --give-up and --accept", USAGE
        )
    decision = ResidualDecision(
        step_no=step, choice=chosen[0], by=who_decides(by), reason=reason, despite_probe=despite_probe
    )

    settings = serve_local_undos(graph)
    async with temporal_client(settings) as client:
        tools = await tools_for(client, saga_id)
        for known in await all_steps(client, saga_id):
            # Fail here if a toolset is missing: a worker without it would never respond.
            tools.named(known.tool)
        decided = await with_hint(stderr(), NEEDS_WORKER, decide(client, saga_id, decision))
    if json_output:
        print_json(decided)
    else:
        stdout().print(f"{saga_id} step {step}: {one_line(outcome_of(decision, decided))}", soft_wrap=True)
        if decided.probe_objects:
            stdout().print("If the probe can't see an undo by hand, add --despite-probe.")
    return COMMITTED if decided.settled else NEEDS_ATTENTION


@saga.command
async def complete(
    key: Annotated[str, Parameter(help="The key of the pending call or undo, as 'saga show' lists it.")],
    status: Annotated[Literal["done", "failed", "changed"], Parameter(help="'changed' only has it checked now.")],
    /,
    *,
    result: Annotated[str | None, Parameter(help="The result of a call that is done, as a JSON object.")] = None,
    reason: Annotated[str, Parameter(help="Why it failed.")] = "",
    by: By = None,
    json_output: Json = False,
) -> int:
    """Report how a pending call or undo has ended. Repeating the command has no further effect.

    Example: countermand saga complete 1a2b3c4d-df8c-8f80-a227-0030a8e768ec done --result '{"receipt": 7}'
    """
    try:
        given = None if result is None else JSON_OBJECT.validate_json(result)
    except ValidationError as error:
        raise CommandError(f"--result {result!r:.80} is not a JSON object", USAGE) from error
    try:
        completion = StepCompletion(key=key, status=status, result=given, reason=reason, by=who_decides(by))
    except ValidationError as error:
        raise CommandError(as_one_line(error), USAGE) from error
    async with temporal_client() as client:
        receipt = await complete_step(client, completion)
    print_result({"key": key, "receipt": receipt}, f"{one_line(key)}: {receipt}", as_json=json_output)
    return COMMITTED

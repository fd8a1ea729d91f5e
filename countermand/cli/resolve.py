"""``countermand saga resolve``, ``saga complete`` and ``saga revoke``: an operator's decisions about sagas."""

import getpass
from typing import Annotated, Literal

from cyclopts import Parameter
from pydantic import ValidationError

from countermand.cli.console import (
    COMMITTED,
    NEEDS_ATTENTION,
    USAGE,
    CommandError,
    Json,
    exit_code_of,
    print_json,
    stderr,
    stdout,
)
from countermand.cli.escaping import one_line
from countermand.cli.hints import with_hint
from countermand.cli.saga import By, SagaId, checked_id, saga, temporal_client
from countermand.runtime.approver import load_approver
from countermand.saga.execution.residuals import Choice, Decision
from countermand.saga.history.ledgers import all_steps
from countermand.saga.model.pending import Completion
from countermand.saga.model.types import JSON_OBJECT
from countermand.saga.model.wording import as_one_line
from countermand.saga.recovery.completions import complete as complete_step
from countermand.saga.recovery.described_tools import tools_for
from countermand.saga.recovery.residuals import decide
from countermand.saga.recovery.revoke import revoke as revoke_saga
from countermand.settings import Settings

_WAITING = (
    "Still undoing. Is the worker running that served this saga? For transactions of the MCP gateway, that is the "
    "gateway itself, or 'countermand gateway worker'."
)


@saga.command
async def resolve(
    saga_id: SagaId,
    step: Annotated[int, Parameter(help="The number of the step that was not undone.")],
    /,
    *,
    retry: Annotated[bool, Parameter(help="Retry the undo.")] = False,
    done_by_hand: Annotated[bool, Parameter(help="Record that you undid it manually.")] = False,
    give_up: Annotated[bool, Parameter(help="Keep the effect; requires --reason.")] = False,
    by: By = None,
    reason: Annotated[str, Parameter(help="Why.")] = "",
    json_output: Json = False,
) -> int:
    """Decide about a step that could not be undone.

    Example: countermand saga resolve chat-1a2b3c4d/t2 7 --retry
    """
    chosen = [
        choice
        for choice, wanted in ((Choice.RETRY, retry), (Choice.DONE_BY_HAND, done_by_hand), (Choice.GIVE_UP, give_up))
        if wanted
    ]
    if len(chosen) != 1:
        raise CommandError("choose exactly one of --retry, --done-by-hand and --give-up", USAGE)
    decision = Decision(step_no=step, choice=chosen[0], by=by or getpass.getuser(), reason=reason)
    async with temporal_client() as client:
        tools = await tools_for(client, saga_id)
        for known in await all_steps(client, saga_id):
            # Fail here if a pack is missing: a worker without it would never respond.
            tools.named(known.tool)
        decided = await decide(client, saga_id, decision, load_approver(Settings()))
    if json_output:
        print_json(decided.model_dump(mode="json"))
    else:
        stdout().print(f"{saga_id} step {step}: {one_line(decided.detail)}")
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

    Example: countermand saga complete order-7:5d41402a:2 done --result '{"receipt": 7}'
    """
    try:
        given = None if result is None else JSON_OBJECT.validate_json(result)
    except ValidationError as error:
        raise CommandError(f"--result {result!r:.80} is not a JSON object", USAGE) from error
    try:
        completion = Completion(key=key, status=status, result=given, reason=reason, by=by or getpass.getuser())
    except ValidationError as error:
        raise CommandError(as_one_line(error), USAGE) from error
    async with temporal_client() as client:
        receipt = await complete_step(client, completion, load_approver(Settings()))
    if json_output:
        print_json({"key": key, "receipt": receipt})
    else:
        stdout().print(f"{one_line(key)}: {receipt}", markup=False)
    return COMMITTED


@saga.command
async def revoke(
    saga_id: SagaId,
    /,
    *,
    by: By = None,
    reason: Annotated[str, Parameter(help="Why.")] = "revoked by an operator",
    json_output: Json = False,
) -> int:
    """Undo a committed saga. Repeating the command has no further effect.

    Example: countermand saga revoke chat-1a2b3c4d/t2
    """
    who = checked_id("--by", by or getpass.getuser())
    async with temporal_client() as client:
        revoking = revoke_saga(client, saga_id, by=who, actor=f"operator:{who}", reason=reason)
        report = await with_hint(stderr(), _WAITING, revoking)
    if json_output:
        print_json(report.model_dump(mode="json"))
    else:
        stdout().print(f"{saga_id}: {report.state}")
        for residual in report.residuals:
            stdout().print(f"  not undone: step {residual.step_no}, {one_line(residual.message)}")
    return exit_code_of(report.state)


__all__ = ["saga"]

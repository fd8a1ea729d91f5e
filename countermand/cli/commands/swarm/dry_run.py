"""``countermand swarm run --dry-run``: plan a sample of a batch, and estimate the cost of all of it."""

from collections import Counter
from collections.abc import Sequence
from decimal import Decimal

from countermand.agents.conversation.client import Chat
from countermand.agents.swarm.line import Line
from countermand.agents.turn.result import TurnResult
from countermand.cli.commands.chat.dry_run import NOTHING_DONE, plan_table
from countermand.cli.options.graphs import Responder
from countermand.cli.options.sagas import local_user, temporal_client
from countermand.cli.terminal.console import COMMITTED, exit_code_of, print_json, stdout, worst
from countermand.cli.terminal.escaping import one_line
from countermand.runtime.approver import options_of
from countermand.saga.model.money import in_major_units
from countermand.saga.model.types import JsonObject
from countermand.saga.model.usage import Usage
from countermand.saga.model.wording import counted


async def plan_sample(responder: Responder, lines: Sequence[Line], *, as_json: bool) -> int:
    """Show the plans of the first, the middle and the last line, and the estimate; returns the exit code."""
    results: list[TurnResult] = []
    async with temporal_client(responder.settings) as client:
        for place in sorted({0, len(lines) // 2, len(lines) - 1}):
            line = lines[place]
            chat = Chat(
                client=client,
                task_queue=responder.task_queue,
                session="dry-run",
                model=line.model or responder.model,
                team=responder.team,
                options=options_of(responder.settings),
            )
            results.append(await chat.plan(line.text, by=local_user()))
            _show(line, results[-1], as_json=as_json)
    code = worst([exit_code_of(result.saga.state) for result in results])
    # A run that has failed has stopped early, and so has cost too little.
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


def _show(line: Line, result: TurnResult, *, as_json: bool) -> None:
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
    """In words, what each model and the steps would cost if all requests were like the sample."""
    factor, models, prices = Decimal(requests) / len(sample), dict[str, Usage](), Counter[str]()
    for result in sample:
        for model, usage in result.usage.items():
            models[model] = models.get(model, Usage()).plus(usage)
        for price in filter(None, (step.price for step in result.plan)):
            prices[price.currency] += price.amount
    costs = {f"model {model}": _times(usage, factor) for model, usage in models.items()}
    money = " and ".join(in_major_units(round(amount * factor), currency) for currency, amount in prices.items())
    return {
        **(costs or {"models": "no call was seen"}),
        "steps": f"about {money}, by the prices that tools declare" if money else "no tool has declared a price",
    }


def _times(usage: Usage, factor: Decimal) -> str:
    calls, tokens = round(usage.requests * factor), round((usage.input_tokens + usage.output_tokens) * factor)
    cost = usage.cost and usage.cost.model_copy(update={"amount": usage.cost.amount * factor})
    return (
        f"about {counted(calls, 'call')}, {f'{tokens:,}' if tokens else 'uncounted'} tokens, {cost or 'price unknown'}"
    )

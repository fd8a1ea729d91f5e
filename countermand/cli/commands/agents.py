"""``countermand agents``: show a team's agents, their tools, limits and handoffs."""

from cyclopts import App
from pydantic import JsonValue
from rich.table import Table

from countermand.agents.team.definition import Agent, Team
from countermand.agents.team.packs import load_tools
from countermand.cli.options.graphs import TeamChoice, resolve_team
from countermand.cli.terminal.console import COMMITTED, Json, print_json, stderr, stdout
from countermand.saga.model.policy import Limit
from countermand.saga.model.tool import guarantee_of
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import JsonObject
from countermand.saga.model.usage import Budget
from countermand.saga.model.wording import counted
from countermand.saga.policy.ownership import unchecked_ids
from countermand.settings import Settings

agents = App(name="agents")


@agents.command
def show(*, team: TeamChoice = None, json_output: Json = False) -> int:
    """Show a team, and its handoffs as a Mermaid diagram.

    Example: countermand agents show --team team.yaml
    """
    settings = Settings()
    chosen, tools = resolve_team(team, settings), load_tools(settings.tools)
    warnings = [*_missing_limits(chosen, tools), *_unchecked_ids(chosen, tools)]
    guarantees = {name: guarantee_of(tools[name]) for name in sorted(chosen.tools)}
    if json_output:
        fields = {"name", "tools", "handoffs", "model", "limits"}
        shown: list[JsonValue] = [agent.model_dump(mode="json", include=fields) for agent in chosen.agents]
        rules: JsonObject = chosen.model_dump(mode="json", exclude={"agents"})
        rules["guarantees"] = {name: guarantee.model_dump(mode="json") for name, guarantee in guarantees.items()}
        print_json({"agents": shown, **rules, "warnings": [*warnings], "handoffs": draw_handoffs(chosen)})
        return COMMITTED
    table = Table("agent", "tools", "handoffs", "model", "limits")
    for agent in chosen.agents:
        table.add_row(*_row(agent))
    console = stdout()
    console.print(table)
    for guarantee in dict.fromkeys(guarantees.values()):
        names = ", ".join(name for name in guarantees if guarantees[name] == guarantee)
        console.print(f"guarantee of {names}\n  {guarantee}", soft_wrap=True)
    limits = chosen.policy.limits
    of_tools = {f"saga for {tool}": limit for tool, limit in limits.tools.items()}
    for scope, limit in ({"saga": limits.saga, "session": limits.session, "day": limits.day} | of_tools).items():
        if limit != Limit():
            console.print(f"limit per {scope}: {_format_limit(limit)}")
    for scope, budget in (("session", chosen.model_budgets.session), ("day", chosen.model_budgets.day)):
        if budget != Budget():
            console.print(f"budget for model calls per {scope}: {budget}")
    for tool, policy in chosen.policy.approvals.items():
        console.print(f"approval for {tool}: {policy}")
    console.print(draw_handoffs(chosen))
    for warning in warnings:
        stderr().print(f"warning: {warning}", style="yellow", soft_wrap=True)
    return COMMITTED


def _missing_limits(team: Team, tools: Toolset) -> list[str]:
    """Warnings about tools that cost money and have neither a limit of the agent nor of the team.

    A tool that another one pays for can only run within that one's limit.
    """
    if team.policy.limits.bounds_purchases:
        return []
    return [
        f"{agent.name} can call {tool}, which costs money, without a limit: set limits.{tool} for the agent, or limits "
        "for the team"
        for agent in team.agents
        for tool in agent.tools
        if tools[tool].price is not None
        and tools[tool].paid_by is None
        and not (team.policy.limits.tools | agent.limits).get(tool, Limit()).is_set
    ]


def _unchecked_ids(team: Team, tools: Toolset) -> list[str]:
    """Warnings about arguments in which agents may pass ids that no tool returned to them."""
    return [
        f"agents can pass any {field} to {tool}, because no tool returns ids of that name: declare result_ids, or "
        f"argument_ids={{{field!r}: None}} if {tool} itself checks whose it is"
        for tool in sorted(team.tools)
        for field in unchecked_ids(tools[tool], tools.values())
    ]


def _row(agent: Agent) -> list[str]:
    limits = "\n".join(f"{tool}: {_format_limit(limit)}" for tool, limit in agent.limits.items())
    return [agent.name, "\n".join(agent.tools), "\n".join(agent.handoffs), agent.model_name or "default", limits]


def _format_limit(limit: Limit) -> str:
    count = [] if limit.count is None else [counted(limit.count, "call")]
    money = [] if limit.money is None else [str(limit.money)]
    return ", ".join(count + money)


def draw_handoffs(team: Team) -> str:
    """Draw in Mermaid which agent may hand over to which."""
    handoffs = [f"\t{agent.name} -.-> {colleague};" for agent in team.agents for colleague in agent.handoffs]
    return "\n".join(["graph TD;", f"\t__start__ --> {team.entry.name};", *handoffs, ""])

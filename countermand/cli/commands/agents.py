"""``countermand agents``: show a graph's agents, their tools, limits and handoffs."""

from collections.abc import Collection, Mapping
from typing import cast

from cyclopts import App
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel
from rich.table import Table

from countermand.agents.langgraph.graph_tools import tools_in
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.wrap import wrapping_of
from countermand.cli.options.graphs import GraphChoice, TeamChoice, choose_graph
from countermand.cli.terminal.console import COMMITTED, Json, print_json, stderr, stdout
from countermand.saga.model.exception_formatting import counted
from countermand.saga.model.policy import Limit, Limits, Policy
from countermand.saga.model.tool_spec import ToolSpec, guarantee_of
from countermand.saga.model.types import JsonObject
from countermand.saga.policy.ownership import unchecked_ids

agents = App(name="agents")

_ToolNames = Mapping[str, list[str]]
"""The names of each agent's tools."""


@agents.command
def show(*, graph: GraphChoice = None, team: TeamChoice = None, json_output: Json = False) -> int:
    """Show a graph's agents and rules, and its edges as a Mermaid diagram.

    Example: countermand agents show --graph app:agent
    """
    sagas, chosen, _ = choose_graph(graph, team)
    wrapping = wrapping_of(chosen)
    policy = Policy()
    if wrapping:
        policy = wrapping.options.policy or policy

    names = _tools_by_agent(chosen)
    declared = {name: tool.declaration for name, tool in tools_in(chosen).items()}
    guarantees = {name: guarantee_of(declared[name]) for name in sorted(declared)}
    warnings = [
        *_missing_limits(names, declared, policy.limits),
        *_unchecked_ids(declared, [*sagas.tools.values(), *declared.values()]),
    ]
    diagram = chosen.get_graph().draw_mermaid(with_styles=False)

    if json_output:
        shown: JsonObject = {
            "agents": [{"name": agent, "tools": [*tools]} for agent, tools in names.items()],
            "policy": policy.model_dump(mode="json"),
            "guarantees": {name: guarantee.model_dump(mode="json") for name, guarantee in guarantees.items()},
            "warnings": [*warnings],
            "diagram": diagram,
        }
        print_json(shown)
        return COMMITTED

    console = stdout()
    console.print(_table(names, policy.limits))
    # Tools with the same guarantee share a line.
    for guarantee in dict.fromkeys(guarantees.values()):
        listed = ", ".join(name for name in guarantees if guarantees[name] == guarantee)
        console.print(f"guarantee of {listed}\n  {guarantee}", soft_wrap=True)
    console.print(*_rules(policy), diagram, sep="\n")
    for warning in warnings:
        stderr().print(f"warning: {warning}", style="yellow", soft_wrap=True)
    return COMMITTED


def _tools_by_agent(graph: AnyGraph, name: str | None = None) -> _ToolNames:
    """Find the agents in a graph, with the names of their tools.

    An agent is a graph that has a tool node: the graph itself, or a subgraph, which is named after its node (``name``).
    """
    found: dict[str, list[str]] = {}
    for node_name, node in graph.nodes.items():
        if isinstance(node.bound, ToolNode):
            found.setdefault(name or graph.get_name(), []).extend(node.bound.tools_by_name)
        elif isinstance(node.bound, Pregel):
            found |= _tools_by_agent(cast("AnyGraph", node.bound), node_name)
    return found


def _missing_limits(names: _ToolNames, declared: Mapping[str, ToolSpec], limits: Limits) -> list[str]:
    """Warnings about tools that cost money and have neither a limit of the agent nor one of the saga.

    A tool with ``paid_by`` needs no limit: the tool that pays for it must be called first, within its own limit.
    """
    if limits.bounds_purchases:
        # A limit of the saga, the session or the day applies to every call with a price.
        return []
    priced = {name for name, tool in declared.items() if tool.price is not None and tool.paid_by is None}

    warnings: list[str] = []
    for agent, tools in names.items():
        limits_of_agent = limits.agents.get(agent, {})
        for tool in tools:
            is_limited = limits.tools.get(tool, Limit()).is_set or limits_of_agent.get(tool, Limit()).is_set
            if tool in priced and not is_limited:
                advice = "set one for the agent, the tool or the saga"
                warnings.append(f"{agent} can call {tool}, which costs money, without a limit: {advice}")
    return warnings


def _unchecked_ids(declared: Mapping[str, ToolSpec], known: Collection[ToolSpec]) -> list[str]:
    """Warnings about arguments in which agents may pass ids that no tool returned to them."""
    return [
        f"agents can pass any {field} to {name}, because no tool returns ids of that name: declare result_ids, or "
        f"argument_ids={{{field!r}: None}} if {name} itself checks whose it is"
        for name in sorted(declared)
        for field in unchecked_ids(declared[name], known)
    ]


def _table(names: _ToolNames, limits: Limits) -> Table:
    table = Table("agent", "tools", "limits")
    for agent, tools in names.items():
        limits_of_agent = limits.agents.get(agent, {})
        own = [f"{tool}: {_format_limit(limit)}" for tool, limit in limits_of_agent.items() if limit.is_set]
        table.add_row(agent, "\n".join(tools), "\n".join(own))
    return table


def _rules(policy: Policy) -> list[str]:
    """One line for each limit and approval that applies to all agents."""
    limits = policy.limits
    by_scope = {"saga": limits.saga, "session": limits.session, "day": limits.day}
    by_scope |= {f"saga for {tool}": limit for tool, limit in limits.tools.items()}
    lines = [f"limit per {scope}: {_format_limit(limit)}" for scope, limit in by_scope.items() if limit.is_set]
    return lines + [f"approval for {tool}: {rule}" for tool, rule in policy.approvals.items()]


def _format_limit(limit: Limit) -> str:
    parts: list[str] = []
    if limit.count is not None:
        parts.append(counted(limit.count, "call"))
    if limit.money is not None:
        parts.append(str(limit.money))
    return ", ".join(parts)

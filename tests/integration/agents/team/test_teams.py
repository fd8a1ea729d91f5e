# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false, reportUnknownMemberType=false
"""A team builds an ordinary graph, whose agents share one saga and have limits of their own."""

from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.memory import InMemorySaver

from countermand import Countermand, CountermandError, Limit, Limits, Policy, SagaRolledBack, Team
from countermand.agents.messages import NoticeKind, is_notice
from countermand.saga import CauseKind
from tests.support.own_graphs import GO, NAMES_SUBAGENTS, THREAD, Desk, Scripted

pytestmark = pytest.mark.skipif(not NAMES_SUBAGENTS, reason="this LangGraph does not show the name of an agent")

TEAM = """\
agents:
  - {name: front, instructions: Talk., tools: [book], handoffs: [back], limits: {book: {count: 1}}}
  - {name: back, instructions: Work., tools: [book]}
max_model_calls: 6
"""


@pytest.fixture
def team(tmp_path: Path) -> Team:
    (tmp_path / "team.yaml").write_text(TEAM)
    return Team.load(tmp_path / "team.yaml")


@pytest.fixture
def agency(sagas: Countermand, desk: Desk) -> Any:
    with Countermand(desk.book, name="agency", settings=sagas.settings) as agency:
        yield agency


@pytest.mark.real_temporal
def test_its_graph_is_invoked_like_any_other(team: Team, agency: Countermand, desk: Desk) -> None:
    graph = team.build(agency, Scripted(script=["book:flight", "transfer_to_back:", "book:hotel", "book:taxi"]))

    state = graph.invoke(GO)

    report = agency.report(state)
    assert report is not None
    assert [step.agent for step in report.steps] == ["front", "back", "back"]
    assert (state["messages"][-1].text, desk.booked) == ("Done.", ["flight", "hotel", "taxi"])


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("script", "made", "cause"),
    [
        ("book:flight transfer_to_back: book:car", ["flight"], CauseKind.REFUSED),
        ("book:flight book:hotel", ["flight"], CauseKind.REFUSED),
        ("book:flight transfer_to_back: book:a book:b book:c book:d", ["flight", *"abcd"], CauseKind.LIMIT),
    ],
    ids=["a colleague fails", "an agent's limit", "too many model calls"],
)
def test_a_failure_undoes_the_calls_of_all_agents(
    team: Team, agency: Countermand, desk: Desk, *, script: str, made: list[str], cause: CauseKind
) -> None:
    with pytest.raises(SagaRolledBack) as caught:
        team.build(agency, Scripted(script=script.split())).invoke(GO)

    assert caught.value.report.cause is not None
    assert (caught.value.report.cause.kind, desk.made, desk.booked) == (cause, made, [])


def test_a_handoff_cuts_off_no_call_of_its_message(team: Team, agency: Countermand, desk: Desk) -> None:
    graph = team.build(agency, Scripted(script=["transfer_to_back: book:flight", "book:hotel"]))

    with pytest.raises(SagaRolledBack):
        graph.invoke(GO)

    assert (desk.made, desk.booked) == (["flight"], [])


def test_a_summary_of_one_agent_shortens_the_conversation_for_all(team: Team, agency: Countermand) -> None:
    model = Scripted(script=["transfer_to_back:"], profile={"max_input_tokens": 4_000})
    graph = team.build(agency, model, checkpointer=InMemorySaver())
    earlier = [message for _ in range(20) for message in (HumanMessage("word " * 200), AIMessage("Yes."))]

    graph.invoke({"messages": [*earlier, HumanMessage("go")]}, THREAD)

    kept = graph.get_state(THREAD).values["messages"]
    assert is_notice(kept[0], NoticeKind.SUMMARY)
    assert len(kept) < len(earlier) / 2


def test_a_team_without_a_model_says_so(team: Team, agency: Countermand) -> None:
    with pytest.raises(CountermandError, match="the team has no model"):
        team.build(agency).invoke(GO)


def test_an_agent_without_an_entry_in_the_limits_can_not_call_a_limited_tool(sagas: Countermand, desk: Desk) -> None:
    policy = Policy(limits=Limits(agents={"clerk": {"book": Limit(count=1)}}))
    misspelled = create_agent(Scripted(script=["book:flight"]), [desk.book], name="klerk")

    state = sagas.wrap(misspelled, policy=policy).invoke(GO)

    assert "clerk" in state["messages"][-2].text
    assert desk.made == []

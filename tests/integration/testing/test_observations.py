"""A check sees what each tool returns and changes, also one that is not declared, and reviews the graph by that."""

from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph

from countermand import Countermand, CountermandError
from countermand.testing import InjectedFault, acheck
from countermand.testing.fault_check import run_check
from countermand.testing.replay.options import ReplayOptions
from countermand.testing.review.gaps import review
from countermand.testing.review.report import Review
from tests.integration.testing.planted_faults import Agency, Model, booking


async def review_of(graph: Any, state: Any, *faults: InjectedFault) -> Review:
    reviews: list[Review] = []
    await run_check(
        Countermand(name="agency").wrap(graph),
        ["A trip"],
        ReplayOptions(state=state),
        edit=None,
        faults=faults,
        progress=lambda _: None,
        review=lambda driver: reviews.append(review(graph, driver.sagas, driver.observations)),
    )
    return reviews[0]


async def test_the_tools_that_a_node_calls_itself_are_observed() -> None:
    rental = {"days": 1, "price": 7, "bike": "red"}

    @tool
    def delete_nothing() -> str:
        """Look."""
        return "It is red."

    @tool
    def get_more(days: int) -> str:
        """Extend."""
        rental.update(days=days, price=7 * days)
        return "Extended."

    async def act(_state: MessagesState) -> None:
        await delete_nothing.ainvoke({})
        get_more.invoke({"days": 3})

    builder: Any = StateGraph(MessagesState)
    said = str(await review_of(builder.add_node(act).add_edge(START, "act").compile(), rental.copy))

    assert "get_more(days=3)\n    returned: Extended.\n    changed: state.days: changed by 2" in said
    assert 'sets=lambda call: {"days": call.args["days"], "price": <its new value>},' in said
    assert 'reads=["delete_nothing"],' in said


async def test_an_argument_that_differs_in_a_repeat_gets_no_once_per() -> None:
    agency = Agency()
    graph = create_agent(Model(agency=agency), [booking(agency), booking(agency, name="insure")])

    report = await review_of(graph, agency.state, InjectedFault.REFUSAL)

    assert [each.tool for each in report.questions if each.name == "once_per"] == ["book"]


async def test_an_error_of_the_stage_function_names_it() -> None:
    agency = Agency()
    agent = Countermand(name="agency").wrap(create_agent(Model(agency=agency), [booking(agency)]))

    with pytest.raises(CountermandError, match=r"the stage function \(stage= or --stage\) raised KeyError"):
        await acheck(agent, "A trip", state=agency.state, stage={}.popitem)

"""One call by an agent, to a provider whose effects land and show promptly."""

from datetime import timedelta
from typing import Any

from langchain.agents import create_agent

from countermand import Countermand, Principal, SagaReport, SagaRolledBack
from tests.support.own_graphs import GO, asks, says

SOON = timedelta(seconds=0.3)
PROMPT: dict[str, Any] = {"lands_within": SOON, "visible_within": SOON}


def run(sagas: Countermand, tool: Any, what: str, user: str = "ada") -> SagaReport:
    agent: Any = create_agent(says(asks(tool.name, what=what), "Done."), [tool])
    try:
        return sagas.wrap(agent, principal=Principal(user=user)).invoke(GO).report
    except SagaRolledBack as rolled_back:
        return rolled_back.report

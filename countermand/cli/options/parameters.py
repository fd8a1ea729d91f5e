"""The parameters that name a graph. A command's help needs them, so this module imports none of our code."""

from typing import Annotated

from cyclopts import Parameter

ApplicationChoice = Annotated[
    str | None,
    Parameter(
        help="A graph (app:agent, or its name in langgraph.json) or a Countermand (app:sagas). "
        "Default: COUNTERMAND_APP, or else the graph in langgraph.json."
    ),
]
GraphChoice = Annotated[
    str | None, Parameter(name="--graph", help="Your LangGraph graph: app:agent, or its name in langgraph.json.")
]
Configurable = Annotated[
    tuple[str, ...],
    Parameter(
        help="Set a key of the graph's config['configurable'], as in 'passenger_id={user}'; can be repeated.",
        negative="",
    ),
]

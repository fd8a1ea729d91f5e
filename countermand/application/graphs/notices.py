# pyright: reportMissingTypeStubs=false
"""Tells a thread what was undone, so that its model does not go on as if it were still in effect."""

from typing import Any, TypeAlias

from langchain_core.messages import AIMessage, BaseMessage, ToolMessage
from langchain_core.runnables import RunnableConfig
from langgraph.channels import LastValue
from langgraph.constants import END
from langgraph.pregel import NodeBuilder, Pregel

from countermand.agents.context.messages import Notice, as_notice
from countermand.application.engine.waiting import Mode
from countermand.saga.model.reports import CauseKind, Compensation, SagaReport, SagaState

Graph: TypeAlias = Pregel[Any, Any, Any, Any]

_WRITER = "countermand_rollback"


def notice_of(report: SagaReport, *, earlier: bool = False) -> str:
    """The outcome of a saga that did not commit."""
    undone = ", ".join(step.tool for step in report.steps if step.compensation is Compensation.DONE)
    left = "; ".join(residual.message for residual in report.residuals) or "its effects"
    ending = {
        SagaState.COMPENSATED: "Nothing of it remains in effect.",
        SagaState.PARTLY_COMPENSATED: f"Not undone: {left}.",
        SagaState.COMPENSATING: f"Still being undone: {left}.",
    }
    which = "An earlier" if earlier or (report.cause and report.cause.kind is CauseKind.REVOKED) else "This"
    ended = "stopped" if report.state is SagaState.NEEDS_ATTENTION and not undone else "rolled back"
    sentences = (
        f"{which} transaction was {ended} ({report.cause.message if report.cause else report.state}).",
        undone and f"Undone: {undone}.",
        ending.get(report.state, f"Not undone, and left to a person: {left}."),
    )
    return " ".join(filter(None, sentences))


async def tell_thread(
    graph: Graph, config: RunnableConfig, report: SagaReport, mode: Mode, *, earlier: bool = False
) -> RunnableConfig:
    """Append the notice to the state's ``messages``, if it has any and not yet this one; returns the new checkpoint."""
    if "messages" not in graph.channels:
        return config
    state = await mode.call(graph.get_state, graph.aget_state, config)
    messages: list[object] = list(state.values.get("messages", ()))
    notice = as_notice(AIMessage(notice_of(report, earlier=earlier), id=f"{report.id}-{report.state}"), Notice.ROLLBACK)
    if any(isinstance(message, BaseMessage) and message.id == notice.id for message in messages):
        return config
    # Model providers reject a conversation in which a call has no answer.
    unanswered: dict[str, str] = {}
    for message in messages:
        if isinstance(message, AIMessage):
            unanswered = {call["id"] or "": call["name"] for call in message.tool_calls}
        elif isinstance(message, ToolMessage):
            unanswered.pop(message.tool_call_id, None)
    answers = [
        ToolMessage(notice.text, tool_call_id=id_, name=name, status="error") for id_, name in unanswered.items()
    ]
    kept = messages if isinstance(graph.channels["messages"], LastValue) else []
    # An update as one of the graph's own nodes would run that node's conditional edges.
    writer = NodeBuilder().subscribe_only("messages").write_to("messages").build()
    graph = graph.copy({"nodes": {**graph.nodes, _WRITER: writer}})
    # As END, an update keeps the writes of finished tasks, and drops the tasks that would run next.
    for values, node in ((None, END), ([*kept, *answers, notice], _WRITER), (None, END)):
        config = await mode.call(graph.update_state, graph.aupdate_state, config, values, node)
    return config

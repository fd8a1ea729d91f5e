"""What the tests of served graphs share: parts of a graph, and views of a turn's run."""

from typing import Any

from langgraph.graph import MessagesState
from temporalio.client import Client

from countermand import Countermand
from countermand.agents.chat.workflows.chat_session import ANSWER_MESSAGE
from countermand.agents.chat.workflows.graph_turn import RUN_GRAPH
from countermand.saga.history.load import read_report
from countermand.saga.history.runs import describe_workflow


def extend(messages: list[Any], writes: Any) -> list[Any]:
    return [*messages, *(message for write in writes for message in write)]


async def running(client: Client, saga_id: str) -> list[tuple[str, str]]:
    """The workflow and activity ids of a turn's runs that hold a worker. The first is its session's."""
    workflows = [await describe_workflow(client, each) for each in (saga_id.partition("/")[0], saga_id)]
    return [
        (workflow.id, activity.activity_id)
        for workflow in filter(None, workflows)
        for activity in workflow.raw_description.pending_activities
        if activity.activity_type.name in {ANSWER_MESSAGE, RUN_GRAPH}
    ]


async def asked(sagas: Countermand, saga_id: str) -> list[str]:
    report = await read_report(await sagas.client(), saga_id)
    return [approval.id for approval in report.approvals] if report else []


def thread_of(session: str) -> Any:
    return {"configurable": {"thread_id": session}}


def calling(declared: Any, *args: str) -> Any:
    def node(_state: MessagesState) -> None:
        declared(*args)

    return node


async def give_up(client: Client, saga_id: str) -> None:
    """End a run as Temporal does with one whose heartbeats are missing. Its worker learns of that later."""
    ((owner, run),) = await running(client, saga_id)
    await client.get_async_activity_handle(workflow_id=owner, run_id=None, activity_id=run).fail(TimeoutError())

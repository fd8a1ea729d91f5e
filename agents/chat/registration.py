"""The workflows and activities that a worker needs for conversations, and for the turns of served graphs."""

from countermand.agents.chat.serving.graph_host import GraphHost
from countermand.agents.chat.serving.session_activities import SessionActivities
from countermand.agents.chat.turn_io import result_of_turn
from countermand.agents.chat.workflows.chat_session import ChatSession
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.saga.execution.activity_context import Activity

WORKFLOWS = (GraphTurn, ChatSession)


def activities(graphs: GraphHost, sessions: SessionActivities) -> list[Activity]:
    """Those on the task queues of chats and batches."""
    return [
        *activities_of_runs(graphs, sessions),
        graphs.write_notice,
        sessions.follow_saga,
        sessions.add_settlement,
        sessions.undo_for_edit,
        sessions.store_session,
        sessions.reopen_session,
        result_of_turn,
    ]


def activities_of_runs(graphs: GraphHost, sessions: SessionActivities) -> list[Activity]:
    """Those on the task queue of a served graph, which only the processes with that graph serve."""
    return [graphs.run_graph, sessions.answer_message]

"""Which of a served graph's tokens reach its user."""

from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, ToolMessage

from countermand.agents.chat.serving.stream_reader import GraphStreamReader


def test_a_model_within_a_tool_is_not_streamed() -> None:
    conversation: list[AnyMessage] = [
        HumanMessage("Is room 7 free?"),
        AIMessage("", tool_calls=[{"name": "is_free", "args": {}, "id": "1"}]),
        ToolMessage("false", tool_call_id="1"),
    ]
    reader = GraphStreamReader()
    streamed: list[str] = []
    for length, text in enumerate(["Let me look.", "Bob has it until Friday.", "It is taken."], start=1):
        reader.take((), "values", {"messages": conversation[:length]})
        streamed.append(reader.take((), "messages", (AIMessage(text), {})))

    assert streamed == ["Let me look.", "", "It is taken."]

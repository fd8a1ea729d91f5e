"""A user in front of a wrapped graph."""

from typing import Any

from langgraph.types import Command

from countermand import CountermandError
from countermand.agents.messages import NoticeKind, is_notice


class Chat:
    """A chat interface with its two buttons, as LangGraph's ``useStream`` implements them."""

    def __init__(self, agent: Any) -> None:
        self.agent = agent
        self.thread: Any = {"configurable": {"thread_id": "1"}}

    @property
    def messages(self) -> list[Any]:
        return self.agent.get_state(self.thread).values.get("messages", [])

    @property
    def notices(self) -> str:
        return " ".join(message.text for message in self.messages if is_notice(message, NoticeKind.ROLLBACK))

    def say(self, text: str, config: Any = None) -> Any:
        return self.agent.invoke({"messages": [text]}, config or self.thread)

    def before(self, message: Any) -> Any:
        """The last checkpoint of the branch that does not have a message."""
        state = self.agent.get_state(self.thread)
        while any(known.id == message.id for known in state.values.get("messages", ())):
            state = self.agent.get_state(state.parent_config)
        return state.config

    def said(self, text: str) -> Any:
        return next(message for message in self.messages if message.text == text and message.type == "human")

    def edit(self, old: str, new: str) -> Any:
        return self.say(new, self.before(self.said(old)))

    def regenerate(self, message: Any) -> Any:
        return self.agent.invoke(None, self.before(message))

    @property
    def known_effects(self) -> list[str]:
        """The results of the branch's calls, without those of which a notice says that they were undone."""
        results = [message.text for message in self.messages if message.type == "tool" and message.status == "success"]
        notices = self.notices
        # A notice leaves out the middle of a long value.
        return sorted(what for what in results if f"({what})" not in notices and f"…{what[-30:]})" not in notices)

    def act(self, action: str, text: str, place: int) -> None:
        """Say a text, edit or regenerate the message at a place, or approve; if that is not possible, say the text."""
        users = [message for message in self.messages if message.type == "human"]
        answers = [
            message for message in self.messages if message.type == "ai" and not is_notice(message, NoticeKind.ROLLBACK)
        ]
        if action == "edit" and users:
            self.say(text, self.before(users[place % len(users)]))
        elif action == "regenerate" and answers:
            try:
                self.regenerate(answers[place % len(answers)])
            except CountermandError as refusal:
                if "between the calls" not in str(refusal):
                    raise
        elif action == "approve" and (questions := self.agent.get_state(self.thread).interrupts):
            self.agent.invoke(Command(resume={questions[0].id: {"decisions": [{"type": "approve"}]}}), self.thread)
        else:
            self.say(text)

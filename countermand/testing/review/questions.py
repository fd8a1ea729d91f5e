"""The questions that only a graph's author can answer, the most harmful gap first."""

from enum import Enum
from typing import NamedTuple


class _Wording(NamedTuple):
    is_required: bool
    text: str


def _required(text: str) -> _Wording:
    """A question that a declaration can always answer, so that it fails the review while it is open."""
    return _Wording(is_required=True, text=text)


def _optional(text: str) -> _Wording:
    """A question to which "no" is a safe answer, and needs no line."""
    return _Wording(is_required=False, text=text)


class Question(Enum):
    """What a review can ask. In JSON, a question's name is in lower case."""

    NO_TOOLS = _required(
        "Where are the tools? None is in a ToolNode. Make each write a declared tool, and pass those to "
        "Countermand(...). A run with -m lists the tools that your nodes call."
    )
    NOT_WRAPPED = _required("Nothing is undone until you wrap the graph, and run only the wrapped one:")
    UNDECLARED = _required(
        "What does each of these tools do? Its effect now stays after a rollback. Fill in one template for each, "
        "above @tool or as compensable(...)(tool); the names are imported from countermand. If you can't look a "
        "call up, omit probe=: a lost response then needs a person."
    )
    PAIR = _optional("Do their functions read call.result? It is the pair (content, artifact). For the content:")
    OVERWRITES = _optional("Unless these fields are counters, their tools are @restorable, with:")
    READS = _required(
        "Do these tools only read? Leave out any that was refused, or that writes where --state does not look. In wrap:"
    )
    KEY_PLACE = _required("The model would have to invent this idempotency key. Let Countermand fill it in:")
    NO_PRINCIPAL = _required("Who is the user? These declarations name the principal. In wrap:")
    NOT_REGISTERED = _required("After a crash, no other process would find these tools to undo them. At startup:")

    UNJUDGED_RESULT = _optional("Can it return a failure that refusals= misses? That would count as a success.")
    UNDO_ANSWER = _optional("Does the undo return a text or data? Its rollback would end as partly_compensated.")
    MADE_BY_FACTORY = _optional(
        "Does your own server call the graph's factory? After a crash, only a 'countermand worker' of that factory "
        "would undo these tools. If they serve all users, add at startup:"
    )
    RUN_AS_SCRIPT = _optional(
        "Do you start their file as a script? After a crash, it would not find these tools. At startup:"
    )
    INJECTED_USER = _optional(
        "Does the undo need the user? call.args lacks the config, the state and the runtime. Read "
        "call.principal.user, and in wrap:"
    )
    LOST_RESPONSE = _optional("Can you look a call up? Otherwise a timeout or a bug in the tool needs a person.")
    IDEMPOTENT = _optional("Is idempotentHint true of these? A lost call would then be resent.")
    UNDO_BY_KEY = _optional("Can the undo find the effect by call.key alone? Otherwise a long outage needs a person.")
    ALTERNATIVES = _optional(
        "After a refusal, may the model try other values, such as another time? By default the run is then undone."
    )
    ON_INTERRUPT = _optional(
        "Does a node call interrupt() after a write? That fails the run, unless wrap says whether the pause ends a "
        'turn ("commit") or the answer continues the order ("hold"):'
    )
    ONCE_PER = _optional(
        "Is a second call with these values always a mistake? They must name the customer too. Without a probe, "
        "what was cancelled can't be ordered again."
    )
    LANDS_WITHIN = _optional("Does it write only to your own database? Otherwise a failed call waits 30 seconds.")
    IRREVERSIBLE = _optional("May it wait until the run has succeeded, and need no person's approval?")
    UNDOABLE = _optional("Can it become too late to undo, as when an order has shipped?")
    ON_ROLLBACK = _optional("Should a rollback end in a message, and not raise SagaRolledBack? In wrap:")
    ROLLBACK = _optional(
        'If one of two requests in a message is refused, should the other stay? Not for "cancel A and book B". In wrap:'
    )
    KEEP_OPEN = _optional("Must a failure undo earlier messages too? Give the agent KeepOpenMiddleware(), and in wrap:")

    @property
    def is_required(self) -> bool:
        """Whether the review fails while it is open."""
        return self.value.is_required

    @property
    def text(self) -> str:
        """The question, its harm, and where its lines go if not into the decorator."""
        return self.value.text

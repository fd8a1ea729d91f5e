"""A model of a saga that has created an object, and is rolled back after its update got no response.

The update's request is lost, or lands at any time within its window. It may rename the object.
"""

from collections.abc import Iterator
from enum import Enum, auto
from typing import Literal, NamedTuple


class Mistake(Enum):
    """What the executor must not do; the search finds a violation for each."""

    DELETE_DURING_WATCH = auto()
    MISSING_OBJECT_IS_UNDONE = auto()


class UpdateState(NamedTuple):
    """A state of the model. ``request`` is the update's, and ``is_deleted`` says that the creation's undo has run."""

    request: Literal["sent", "lost", "landed"] = "sent"
    object: Literal["as created", "updated", "renamed", "gone"] = "as created"
    update: Literal["watched", "undone", "in doubt"] = "watched"
    is_deleted: bool = False


def violations(mistake: Mistake | None = None) -> set[str]:
    """The invariants that are violated in any state."""
    violated = set[str]()
    todo = [UpdateState()]
    while todo:
        state = todo.pop()
        if state.update == "undone" and state.is_deleted and state.object != "gone":
            violated.add("the report is false")
        if state.update == "in doubt" and state.request == "lost":
            violated.add("a person is needed, although the provider can tell")
        todo += _following(state, mistake)
    return violated


def _following(state: UpdateState, mistake: Mistake | None) -> Iterator[UpdateState]:
    if state.request == "sent":
        yield state._replace(request="lost")
        if state.object != "gone":
            yield from (state._replace(request="landed", object=result) for result in ("updated", "renamed"))
    elif state.update == "watched":
        # The last recheck.
        is_excused = state.object in {"renamed", "gone"} and mistake is Mistake.MISSING_OBJECT_IS_UNDONE
        yield state._replace(update="undone" if state.object == "as created" or is_excused else "in doubt")

    # ``steps_on_object_of``
    may_delete = state.update == "undone" or mistake is Mistake.DELETE_DURING_WATCH
    if may_delete and not state.is_deleted:
        yield state._replace(is_deleted=True, object="renamed" if state.object == "renamed" else "gone")

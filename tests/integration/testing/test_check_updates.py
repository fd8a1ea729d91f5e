"""``check`` on the tools of an issue tracker, whose objects other people change too."""

from collections.abc import Callable
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.language_models import FakeListChatModel

from countermand import (
    Call,
    Countermand,
    compensable,
    restorable,
)
from countermand.testing import CheckFailed, InjectedFault, ScriptedModel, check
from countermand.tools.adapters.saga_tool import SagaTool
from tests.support.declarations import RAISES
from tests.support.tracker import Tracker, only


def check_tracker(
    tracker: Tracker, declared: SagaTool, args: dict[str, Any], fault: InjectedFault, **options: Any
) -> str:
    """What ``check`` says about one call of a tracker's tool; empty if it passes."""
    sagas = Countermand(declared, name="tracker")
    agent = sagas.wrap(create_agent(ScriptedModel.calling(declared.name, args), [declared]))
    try:
        check(agent, "Go", state=tracker.state, faults=[fault], **options)
    except CheckFailed as failed:
        return str(failed.report)
    return ""


@pytest.mark.nightly
def test_a_tool_that_asks_a_model_itself_passes() -> None:
    tracker = Tracker()
    writer = FakeListChatModel(responses=["a summary"])

    def delete(call: Call[dict[str, Any]]) -> None:
        tracker.delete(call.result["number"])

    @compensable(undo=delete, **RAISES)
    def summarize(text: str) -> dict[str, Any]:
        return tracker.create(writer.invoke(text).text)

    assert not check_tracker(tracker, summarize, {"text": "a long report"}, InjectedFault.KILL)


@pytest.mark.nightly
def test_an_update_in_doubt_is_told_to_correct_its_values() -> None:
    tracker = Tracker()

    def write(call: Call) -> None:
        tracker.update(call.args["number"], call.value)

    @restorable(
        read=lambda call: only(tracker.get(call.args["number"]), "title"),
        write=write,
        sets=lambda call: {"title": call.args["text"].upper()},
        locks="issue:{args.number}",
    )
    def set_field(number: int, name: str, text: str) -> None:
        tracker.update(number, {name: text})

    args = {"number": 1, "name": "title", "text": "ours"}

    assert "Let sets= return" in check_tracker(tracker, set_field, args, InjectedFault.LOST_RESPONSE)


def test_a_field_that_sets_lacks_is_blamed_on_sets() -> None:
    tracker = Tracker()

    @restorable(
        read=lambda call: only(tracker.get(call.args["number"]), "title", "comments"),
        write=lambda call: tracker.update(call.args["number"], call.value),
        sets=lambda call: {"title": call.args["title"]},
        locks="issue:{args.number}",
    )
    def rename(number: int, title: str) -> None:
        tracker.update(number, {"title": title, "comments": 1})

    assert "fields in sets=" in check_tracker(tracker, rename, {"number": 1, "title": "ours"}, InjectedFault.NONE)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("asks", [False, True])
def test_an_undo_that_deletes_a_persons_comment_is_found(*, asks: bool) -> None:
    tracker = Tracker()

    def comment() -> None:
        tracker.update(max(tracker.issues), {"comments": 1})

    said = check_tracker(
        tracker, tracker.creating(asks=asks), {"title": "ours"}, InjectedFault.EDITED_MEANWHILE, edit=comment
    )

    assert not said if asks else "It erases a person's change" in said


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("checks_versions", [False, True])
def test_a_provider_that_ignores_versions_is_found(*, checks_versions: bool) -> None:
    tracker = Tracker()
    tracker.checks_versions = checks_versions

    def read(call: Call) -> object:
        return only(tracker.get(call.args["number"]), "title", "version")

    def write(call: Call) -> None:
        tracker.update(call.args["number"], call.value, call.version)

    edit = tracker.editing(read=read, write=write, version="version")

    said = check_tracker(tracker, edit, {"number": 1, "title": "ours"}, InjectedFault.STALE_VERSION)

    assert not said if checks_versions else "the provider of edit takes a write with an old version" in said


def removes_earlier_access(tracker: Tracker) -> tuple[SagaTool, dict[str, Any]]:
    tracker.access["ada"] = "read"

    def revoke(call: Call) -> None:
        tracker.access.pop(call.args["user"], None)

    @compensable(undo=revoke)
    def grant(user: str) -> None:
        tracker.access[user] = "write"

    return grant, {"user": "ada"}


WRONG_INVERSES: dict[str, Callable[[Tracker], tuple[SagaTool, dict[str, Any]]]] = {
    "an id for a number": lambda tracker: (tracker.creating(by="id", asks=False), {"title": "ours"}),
    "an id for a number, with undoable": lambda tracker: (tracker.creating(by="id"), {"title": "ours"}),
    "a DELETE for a PUT": removes_earlier_access,
    "null is ignored": lambda tracker: (tracker.editing(), {"number": 1, "due": "Monday"}),
}


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize("name", WRONG_INVERSES)
def test_an_obvious_inverse_that_is_wrong_is_found(name: str) -> None:
    tracker = Tracker()

    assert check_tracker(tracker, *WRONG_INVERSES[name](tracker), InjectedFault.NONE)


def test_an_update_may_return_the_old_value_to_other_customers() -> None:
    tracker = Tracker()

    @restorable(
        read=lambda call: only(tracker.get(call.args["number"]), "title"),
        write=lambda call: tracker.update(call.args["number"], call.value),
        sets=lambda call: {"title": call.args["title"]},
        locks="issue:{args.number}",
    )
    def rename(number: int, title: str) -> dict[str, str]:
        old = tracker.issues[number]["title"]
        tracker.update(number, {"title": title})
        return {"was": old}

    assert check_tracker(tracker, rename, {"number": 1, "title": "ours"}, InjectedFault.OTHER_CUSTOMERS) == ""


@pytest.mark.nightly
def test_a_restorable_tool_passes_every_fault() -> None:
    tracker = Tracker()
    edit = tracker.editing()

    assert [check_tracker(tracker, edit, {"number": 1, "title": "ours"}, fault) for fault in InjectedFault] == [
        ""
    ] * len(InjectedFault)

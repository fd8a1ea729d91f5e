"""``restorable``: an undo restores what its call has changed, and nothing that others have changed."""

import asyncio
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from decimal import Decimal
from functools import partial
from itertools import count

import pytest
from fastmcp import FastMCP
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command

from countermand import (
    Call,
    Countermand,
    CountermandError,
    SagaReport,
    SagaRolledBack,
    ToolRefused,
    UndoResult,
    compensable,
    restorable,
)
from countermand.operations import ResidualAction, ResidualDecision, decide
from countermand.tools import ToolDeclarationError, call_tool
from tests.integration.tools.restorable.rollbacks import conflicts, rolled_back
from tests.support.declarations import RAISES
from tests.support.mcp.shop import load_tools
from tests.support.own_graphs import GO, THREAD, asks, says
from tests.support.tracker import PROMPT, Issue, Tracker, only


@pytest.fixture
def tracker() -> Tracker:
    return Tracker()


def lose_the_answer() -> None:
    raise TimeoutError


@pytest.mark.real_temporal
def test_an_undo_restores_only_the_fields_of_its_call(sagas: Countermand, tracker: Tracker) -> None:
    edit = tracker.editing()

    report = rolled_back(
        sagas,
        lambda: edit(1, title="ours"),
        lambda: edit(1, title="ours again"),
        lambda: tracker.update(1, {"body": "theirs"}),
    )

    assert (tracker.issues[1]["title"], tracker.issues[1]["body"]) == ("first", "theirs")
    assert (report.state, [step.verified for step in report.steps]) == ("compensated", [True, True])


@pytest.mark.parametrize("second_call", ["take", "ghost", "nobody"])
def test_a_call_that_has_changed_nothing_is_not_confused_by_earlier_undos(sagas: Countermand, second_call: str) -> None:
    issue = {"owner": "nobody"}

    def write(call: Call) -> None:
        issue.update(call.value)

    declare = partial(
        restorable,
        read=lambda _: issue,
        write=write,
        locks=uuid.uuid4().hex,
        lands_within=timedelta(seconds=0.5),
        visible_within=timedelta(seconds=0.5),
    )

    @declare(sets=lambda _: {"owner": "bot"})
    def take() -> None:
        issue["owner"] = "bot"

    @declare(sets=lambda call: call.args, refusals=())
    def assign(owner: str) -> str:
        return f"There is no user {owner}."

    report = rolled_back(sagas, take, take if second_call == "take" else lambda: assign(second_call))

    assert (report.state, issue) == ("compensated", {"owner": "nobody"})


@pytest.mark.parametrize("shown", ["ours", "theirs"])
def test_a_value_that_shows_late_is_reported_since_the_old_one_may_be_outdated(
    sagas: Countermand, tracker: Tracker, shown: str
) -> None:
    reads = count(1)

    def read(_call: Call) -> Issue | None:
        # The first read precedes the call, and the second follows it.
        if next(reads) == 3:
            tracker.update(1, {"title": shown})
        return only(tracker.get(1), "title")

    @restorable(
        read=read,
        write=lambda call: tracker.update(1, call.value),
        sets=lambda call: call.args,
        locks=uuid.uuid4().hex,
        lands_within=timedelta(seconds=0.3),
        visible_within=timedelta(seconds=0.3),
        refusals=(),
    )
    def retitle(title: str) -> str:
        return f"Accepted {title}."

    report = rolled_back(sagas, lambda: retitle("ours"))

    assert (report.state, tracker.issues[1]["title"]) == ("needs_attention", shown)
    assert "read must not use a cache" in report.residuals[0].message


def test_a_change_that_shows_late_and_has_no_known_value_is_reported(sagas: Countermand) -> None:
    issue = {"owner": "nobody"}
    reads = count(1)

    def read(_call: Call) -> Issue:
        # The first read precedes the call, the second follows it, and the third is the undo's.
        return issue if next(reads) > 3 else {"owner": "nobody"}

    def write(call: Call) -> None:
        issue.update(call.value)

    @restorable(
        read=read,
        write=write,
        sets=lambda _: {"owner": "Bot"},
        locks=uuid.uuid4().hex,
        lands_within=timedelta(seconds=0.3),
        visible_within=timedelta(seconds=0.3),
    )
    def take() -> None:
        issue["owner"] = "bot"

    report = rolled_back(sagas, take)

    assert (report.state, issue) == ("needs_attention", {"owner": "bot"})


def in_conflict(sagas: Countermand, tracker: Tracker) -> SagaReport:
    """A saga whose second call has set two fields, of which a person has changed one again."""
    edit = tracker.editing()
    return rolled_back(
        sagas,
        lambda: edit(2, title="ours"),
        lambda: edit(1, title="ours", body="ours"),
        lambda: tracker.update(1, {"title": "theirs"}),
    )


@pytest.mark.smoke
def test_a_field_that_a_person_has_changed_is_left_alone(sagas: Countermand, tracker: Tracker) -> None:
    report = in_conflict(sagas, tracker)

    assert (tracker.issues[1]["title"], tracker.issues[1]["body"]) == ("theirs", "")
    assert (report.state, conflicts(report)) == ("needs_attention", [("title", "first", "ours", "theirs")])
    assert "theirs" not in report.for_customer().model_dump_json()


@pytest.mark.parametrize(
    ("choice", "state", "title"),
    [(ResidualAction.KEEP, "partly_compensated", "theirs"), (ResidualAction.OVERWRITE, "compensated", "first")],
)
async def test_an_operator_keeps_or_overwrites_a_conflict(
    sagas: Countermand, tracker: Tracker, choice: ResidualAction, state: str, title: str
) -> None:
    report = await asyncio.to_thread(in_conflict, sagas, tracker)

    await decide(await sagas.client(), report.id, ResidualDecision(step_no=2, choice=choice, by="ada"))

    while (report := await sagas.areport(report.id)).state in {"compensating", "needs_attention"}:
        continue
    assert (report.state, tracker.issues[1]["title"], tracker.issues[2]["title"]) == (state, title, "second")


def test_a_conflict_keeps_no_other_saga_from_its_object(sagas: Countermand, tracker: Tracker) -> None:
    in_conflict(sagas, tracker)

    edit = tracker.editing()
    with sagas.transaction():
        edit(1, title="later")
        edit(2, title="later")

    assert [issue["title"] for issue in tracker.issues.values()] == ["later", "later"]


async def test_an_operator_overwrites_only_the_values_that_they_have_seen(sagas: Countermand, tracker: Tracker) -> None:
    report = await asyncio.to_thread(in_conflict, sagas, tracker)
    tracker.update(1, {"title": "newer"})

    await decide(
        await sagas.client(), report.id, ResidualDecision(step_no=2, choice=ResidualAction.OVERWRITE, by="ada")
    )

    assert tracker.issues[1]["title"] == "newer"
    assert conflicts(await sagas.areport(report.id)) == [("title", "first", "ours", "newer")]


def test_a_call_without_an_answer_is_found_by_its_values(sagas: Countermand, tracker: Tracker) -> None:
    edit = tracker.editing()
    tracker.after_edit = lose_the_answer

    report = rolled_back(sagas, lambda: edit(1, title="ours"))

    assert (report.state, tracker.issues[1]["title"]) == ("compensated", "first")


@pytest.mark.parametrize("lands", [False, True])
def test_an_earlier_update_is_undone_only_when_a_later_one_can_no_longer_land(
    sagas: Countermand, tracker: Tracker, *, lands: bool
) -> None:
    @restorable(
        read=lambda _: only(tracker.get(1), "title"),
        write=lambda call: tracker.update(1, call.value),
        sets=lambda call: call.args,
        locks=uuid.uuid4().hex,
        lands_within=timedelta(seconds=0.6),
        visible_within=timedelta(seconds=0.6),
        max_attempts=1,
    )
    def retitle(title: str) -> None:
        if title == "late":
            threading.Timer(0.3, lambda: lands and tracker.update(1, {"title": title})).start()
            raise TimeoutError
        tracker.update(1, {"title": title})

    report = rolled_back(sagas, lambda: retitle("early"), lambda: retitle("late"))

    # Nothing tells a late request from a user who has made the change after reading of the rollback.
    expected = ("needs_attention", "late") if lands else ("compensated", "first")
    assert (report.state, tracker.issues[1]["title"]) == expected


def test_a_call_without_an_answer_is_in_doubt_if_its_field_has_a_third_value(
    sagas: Countermand, tracker: Tracker
) -> None:
    def edit_too() -> None:
        tracker.update(1, {"title": "theirs"})
        lose_the_answer()

    edit = tracker.editing()
    tracker.after_edit = edit_too

    report = rolled_back(sagas, lambda: edit(1, title="ours"))

    assert ([left.status for left in report.residuals], tracker.issues[1]["title"]) == (["in_doubt"], "theirs")


def test_a_change_of_another_field_before_the_second_read_is_not_taken_for_the_calls(
    sagas: Countermand, tracker: Tracker
) -> None:
    edit = tracker.editing()
    tracker.after_edit = lambda: tracker.update(1, {"body": "theirs"})

    rolled_back(sagas, lambda: edit(1, title="ours"))

    assert tracker.issues[1]["body"] == "theirs"


def test_with_versions_an_undo_loses_no_change_that_comes_while_it_runs(sagas: Countermand, tracker: Tracker) -> None:
    def read(_call: Call) -> Issue | None:
        return tracker.get(1)

    def write(call: Call) -> None:
        if tracker.issues[1]["title"] == "ours":
            tracker.update(1, {"title": "theirs"})
        tracker.update(1, call.value, call.version)

    edit = tracker.editing(read=read, write=write, version="version")

    report = rolled_back(sagas, lambda: edit(1, title="ours"))

    assert (tracker.issues[1]["title"], conflicts(report)) == ("theirs", [("title", "first", "ours", "theirs")])


def test_sagas_that_change_one_object_take_turns(sagas: Countermand, tracker: Tracker) -> None:
    edit = tracker.editing()
    both_began = threading.Barrier(2)

    def run(title: str) -> SagaReport:
        return rolled_back(sagas, both_began.wait, lambda: edit(1, title=title), lambda: edit(1, body=title))

    with ThreadPoolExecutor() as pool:
        states = [report.state for report in pool.map(run, ["one", "other"])]

    assert (states, tracker.state()) == (["compensated"] * 2, Tracker().state())


@pytest.mark.parametrize("value", [None, object(), {"title": Decimal(1)}, {1: "free"}, {"title": "x" * 300_000}])
def test_a_call_that_could_not_be_undone_is_not_made(sagas: Countermand, tracker: Tracker, value: object) -> None:
    edit = tracker.editing(read=lambda _: value)

    with pytest.raises((ToolRefused, SagaRolledBack), match="not run"), sagas.transaction():
        edit(1, title="ours")

    assert tracker.issues[1]["version"] == 1


@pytest.mark.parametrize(
    ("before", "set_to"), [({"paid": 1}, {"paid": True}), ({}, {"paid": None}), ({"paid": None}, {"paid": 0})]
)
def test_values_that_only_look_alike_are_restored(sagas: Countermand, before: Issue, set_to: Issue) -> None:
    stored = {"id": 1, **before}

    def write(call: Call) -> None:
        stored.update(call.value)
        for name in call.value.keys() - before.keys():
            del stored[name]

    @restorable(
        read=lambda _: stored,
        write=write,
        sets=lambda _: set_to,
        locks=uuid.uuid4().hex,
        lands_within=PROMPT,
        visible_within=PROMPT,
    )
    def change() -> None:
        stored.update(set_to)

    assert (rolled_back(sagas, change).state, repr(stored)) == ("compensated", repr({"id": 1, **before}))


@pytest.mark.parametrize("deletes", [False, True])
def test_only_a_declared_deletion_is_undone_by_writing_the_object_again(
    sagas: Countermand, tracker: Tracker, *, deletes: bool
) -> None:
    def write(call: Call) -> None:
        tracker.issues[call.args["number"]] = call.value

    declare = restorable(
        read=lambda call: tracker.get(call.args["number"]),
        write=write,
        locks=uuid.uuid4().hex,
        sets=lambda _: None if deletes else {"title": "archived"},
        lands_within=PROMPT,
        visible_within=PROMPT,
    )

    report = rolled_back(sagas, lambda: declare(tracker.delete)(2))

    assert (report.state, 2 in tracker.issues) == (("compensated", True) if deletes else ("needs_attention", False))


def test_an_approval_shows_the_current_values(sagas: Countermand, tracker: Tracker) -> None:
    plain = create_agent(
        says(asks("edit", number=1, title="ours"), "Done."),
        [tracker.editing(approval="always")],
        checkpointer=InMemorySaver(),
    )
    agent = sagas.wrap(plain, approvals="text")

    (question,) = agent.invoke(GO, THREAD)["__interrupt__"]
    agent.invoke(Command(resume="yes"), THREAD)

    assert 'The current values are title: "first", body: "", due: none.' in question.value
    assert tracker.issues[1]["title"] == "ours"


@pytest.mark.parametrize("title", [None, "ours"])
def test_a_field_that_a_call_sets_and_read_omits_is_reported(
    sagas: Countermand, tracker: Tracker, title: str | None
) -> None:
    edit = tracker.editing(read=lambda _: only(tracker.get(1), "title"))

    report = rolled_back(sagas, lambda: edit(1, title=title, body="ours"))

    assert (report.state, tracker.issues[1]["body"]) == ("needs_attention", "ours")
    assert "let read return every field" in report.residuals[0].message


def test_a_call_whose_object_has_no_name_is_not_made(sagas: Countermand, tracker: Tracker) -> None:
    with pytest.raises((ToolRefused, SagaRolledBack), match="has no name"), sagas.transaction():
        tracker.editing(locks="issue:{args.due}")(1, title="ours")

    assert tracker.issues[1]["version"] == 1


def test_a_declaration_that_cannot_work_is_refused(tracker: Tracker) -> None:
    with pytest.raises(ToolDeclarationError, match="the one parameter 'call'"):
        tracker.editing(write=tracker.update)
    with pytest.raises(ToolDeclarationError, match="name its object"):
        tracker.editing(locks=[])


async def test_an_mcp_servers_tools_read_and_write(sagas: Countermand, tracker: Tracker) -> None:
    server = FastMCP("tracker")

    @server.tool
    def get_issue(number: int) -> Issue | None:
        """Read an issue."""
        return only(tracker.get(number), "title", "body")

    @server.tool
    def update_issue(number: int, title: str | None = None, body: str | None = None) -> str:
        """Change an issue."""
        tracker.update(number, {"title": title, "body": body})
        return "updated"

    tools = await load_tools(server)
    update = restorable(
        read=lambda call: call_tool(tools["get_issue"], number=call.args["number"]),
        write=lambda call: call_tool(tools["update_issue"], number=call.args["number"], **call.value),
        sets=lambda call: {name: call.args[name] for name in ("title", "body")},
        locks=uuid.uuid4().hex,
        lands_within=PROMPT,
        visible_within=PROMPT,
        refusals=(),
    )(tools["update_issue"])

    async def change() -> None:
        async with sagas.transaction():
            await update.ainvoke({"number": 1, "title": "ours", "body": "ours"})
            tracker.update(1, {"title": "theirs"})
            raise LookupError

    with pytest.raises(CountermandError) as raised:
        await change()

    assert isinstance(raised.value, SagaRolledBack)
    assert (tracker.issues[1]["title"], tracker.issues[1]["body"]) == ("theirs", "")
    assert conflicts(raised.value.report) == [("title", "first", "ours", "theirs")]


# What has happened on a real Gitea with the obvious inverses.


def test_a_new_object_is_deleted_if_it_is_untouched(sagas: Countermand, tracker: Tracker) -> None:
    report = rolled_back(sagas, lambda: tracker.creating()("ours"))

    assert (report.state, [*tracker.issues]) == ("compensated", [1, 2])


@pytest.mark.real_temporal
def test_a_new_object_that_is_gone_has_no_successor_deleted(sagas: Countermand) -> None:
    """SQLite gives a new row the id of the last one, if that was deleted."""
    rows: dict[int, str] = {}
    retries = ["visit"]

    def delete_and_let_the_user_retry(call: Call[int]) -> UndoResult:
        found = rows.pop(call.result, None)
        if retries:
            rows[call.result] = retries.pop()
        return UndoResult(effective=found is not None)

    @compensable(undo=delete_and_let_the_user_retry, lands_within=PROMPT, visible_within=PROMPT, **RAISES)
    def log_visit() -> int:
        rows[1] = "visit"
        return 1

    report = rolled_back(sagas, log_visit, rows.clear)

    assert (report.state, rows) == ("compensated", {1: "visit"})


def test_a_new_object_that_its_undo_misses_is_not_reported_as_verified(sagas: Countermand, tracker: Tracker) -> None:
    tracker.delete(2)

    report = rolled_back(sagas, lambda: tracker.creating(by="id")("ours"))

    assert (report.steps[0].verified, [*tracker.issues]) == (False, [1, 3])


@pytest.mark.parametrize(
    ("lands", "state", "issues"), [(False, "compensated", [1, 2]), (True, "needs_attention", [1, 2, 4])]
)
def test_a_new_object_is_deleted_once_its_lost_update_can_no_longer_land(
    sagas: Countermand, tracker: Tracker, state: str, issues: list[int], *, lands: bool
) -> None:
    reads = count(1)

    def read(call: Call) -> Issue | None:
        if lands and call.step.may_be_redone and next(reads) == 1:
            # The request arrives during the watch, and moves the issue.
            tracker.issues[4] = tracker.issues.pop(3)
        return only(tracker.get(call.args["number"]), "title")

    @restorable(
        read=read,
        write=lambda call: tracker.update(call.args["number"], call.value),
        sets=lambda call: {"title": call.args["title"]},
        locks=uuid.uuid4().hex + ":{args.number}",
        lands_within=timedelta(seconds=1),
        visible_within=timedelta(seconds=1),
        max_attempts=1,
    )
    def retitle(number: int, title: str) -> None:
        raise TimeoutError(number, title)

    report = rolled_back(sagas, lambda: tracker.creating()("ours"), lambda: retitle(3, "lost"))

    assert (report.state, [*tracker.issues]) == (state, issues)


def test_a_new_object_with_a_persons_comment_is_not_deleted(sagas: Countermand, tracker: Tracker) -> None:
    report = rolled_back(sagas, lambda: tracker.creating()("ours"), lambda: tracker.update(3, {"comments": 1}))

    assert (3 in tracker.issues, [left.status for left in report.residuals]) == (True, ["conflict"])


def test_the_undo_of_a_put_leaves_what_was_there_before(sagas: Countermand, tracker: Tracker) -> None:
    tracker.access["ada"] = "read"
    grant = tracker.granting()

    report = rolled_back(sagas, lambda: grant("ada", "write"), lambda: grant("bob", "write"))

    assert (report.state, tracker.access) == ("compensated", {"ada": "read"})


def test_an_old_value_that_the_provider_ignores_is_reported(sagas: Countermand, tracker: Tracker) -> None:
    report = rolled_back(sagas, lambda: tracker.editing()(1, due="Monday"))

    assert (report.state, tracker.issues[1]["due"]) == ("needs_attention", "Monday")
    assert "has accepted the old value of due, but does not show it" in report.residuals[0].message


def test_a_tool_has_to_name_the_fields_that_it_sets(tracker: Tracker) -> None:
    with pytest.raises(ToolDeclarationError, match="name the fields that it sets"):
        restorable(read=lambda _: {}, write=lambda _: None, locks="issue:{args.number}")(tracker.delete)


class NoSuchSeat(Exception):
    pass


class SeatRefused(ToolRefused):
    pass


@pytest.mark.parametrize("error", [NoSuchSeat("12A"), SeatRefused("12A"), None])
def test_code_gets_the_refusal_with_which_the_read_has_stopped_its_call(
    sagas: Countermand, error: Exception | None
) -> None:
    taken: list[str] = []

    def read(_call: Call) -> None:
        if error:
            raise error

    @restorable(
        read=read, write=lambda _: None, sets=lambda _: {"taken": True}, locks="seat:{args.seat}", refusals=[NoSuchSeat]
    )
    def take(seat: str) -> None:
        taken.append(seat)

    with sagas.transaction(rollback="on_error"), pytest.raises((NoSuchSeat, ToolRefused)) as refused:
        take("12A")

    assert refused.value is error if error else refused.match("take: not run: nothing was found for its arguments")
    assert taken == []

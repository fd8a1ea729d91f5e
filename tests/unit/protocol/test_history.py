"""Recorded sagas are paths of the model, and altered ones are refused at the altered event."""

import base64
import json
from collections.abc import Callable
from pathlib import Path

import pytest
from temporalio.client import WorkflowHistory
from temporalio.contrib.pydantic import pydantic_data_converter

from tests.integration.compatibility.endings import ENDINGS
from tests.protocol.check_history import check_files
from tests.protocol.history import Checked, check_history
from tests.protocol.state import Run, Step
from tests.protocol.trace import Trace
from tests.support.histories import HISTORIES
from tests.support.histories.files import load_histories
from tests.support.toolset import SHARED

BUNDLES = [HISTORIES / f"{name}.json" for name in ENDINGS]

Event = dict[str, dict[str, object]]
Events = dict[int, Event]
"""A history's events, by their ids."""


async def check(history: WorkflowHistory) -> Checked:
    return await check_history(history.events, pydantic_data_converter, SHARED)


@pytest.mark.parametrize("path", BUNDLES, ids=lambda path: path.stem)
async def test_a_recorded_saga_is_a_path_of_the_model(path: Path) -> None:
    checked = [await check(run.as_history()) for run in load_histories(path).runs]

    assert [one.message for one in checked if one.event is not None] == []
    assert checked[0].steps > 1


def undoes_in_forward_order(events: Events) -> None:
    name = "activityTaskScheduledEventAttributes"
    events[29][name], events[35][name] = events[35][name], events[29][name]


def forgets_an_undo(events: Events) -> None:
    del events[35], events[37]


def ignores_the_cancel(events: Events) -> None:
    events[8] = events.pop(18)


def commits_after_the_cancel(events: Events) -> None:
    fields = {"SagaState": {"data": base64.b64encode(json.dumps("committed").encode()).decode()}}
    events[28]["upsertWorkflowSearchAttributesEventAttributes"]["searchAttributes"] = {"indexedFields": fields}


def ends_before_its_undos(events: Events) -> None:
    events[30] = events.pop(max(events))


@pytest.mark.parametrize(
    ("alter", "event", "message"),
    [
        (
            undoes_in_forward_order,
            29,
            "step 2 is undone; in the model, the saga is compensating and undoes step 3 next",
        ),
        (forgets_an_undo, 41, "the saga is compensated; in the model, the saga is compensating and undoes step 2 next"),
        (ignores_the_cancel, 11, "step 2 is called; in the model, the saga is cancelled"),
        (commits_after_the_cancel, 28, "the saga is committed; in the model, the saga is cancelled or failed"),
        (
            ends_before_its_undos,
            30,
            "the workflow ends; in the model, the saga is compensating, and step 3 is being undone",
        ),
    ],
)
async def test_an_altered_history_is_refused_at_the_altered_event(
    alter: Callable[[Events], None], event: int, message: str
) -> None:
    (run,) = load_histories(HISTORIES / "cancelled.json").runs
    history = json.loads(json.dumps(run.history))
    events: Events = {int(one["eventId"]): one for one in history["events"]}
    alter(events)
    history["events"] = [{**events[no], "eventId": str(no)} for no in sorted(events)]

    checked = await check(WorkflowHistory.from_json("altered", history))

    assert (checked.event, checked.message) == (event, message)


def test_a_refused_call_that_a_failed_saga_stopped_may_be_undone() -> None:
    trace = Trace(Run("open", (Step(), Step())), ("fenced", "optional"))
    trace.called(0)
    trace.called(1)
    trace.answered(0, "refused")
    trace.answered(1, "refused")

    trace.undoes(1)
    trace.undone(1, success=True)

    trace.entered("compensated")


def test_a_call_that_was_stopped_before_the_server_got_it_may_be_undone() -> None:
    trace = Trace(Run("open", (Step(), Step())), ("fenced", "fenced"), unsent={0})
    trace.called(1)
    trace.answered(1, "refused")

    trace.undoes(0)
    trace.undone(0, success=True)

    trace.entered("compensated")


async def test_the_command_reads_our_files_and_those_of_temporal(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    ours = HISTORIES / "revoked.json"
    exported = tmp_path / "order-7.json"
    exported.write_text(json.dumps(load_histories(ours).runs[0].history))

    code = await check_files([ours, exported])

    assert code == 0
    assert capsys.readouterr().out.splitlines() == [
        "golden-revoked: a path of the model, 3 steps",
        "revoke/golden-revoked: a path of the model, 3 steps",
        "order-7: a path of the model, 3 steps",
    ]

"""Reads what a history records of local activities: one marker each, written when their workflow task completes."""

import json
from datetime import UTC, datetime, timedelta
from typing import NamedTuple, TypedDict

from temporalio.api.common.v1 import Payload
from temporalio.api.failure.v1 import Failure
from temporalio.api.history.v1 import HistoryEvent

_NAME = "core_local_activity"
"""The name that Temporal's SDKs give to these markers; an SDK that renamed them could not replay old histories."""


class LocalMarker(NamedTuple):
    """A local activity that has ended, with either a result or a failure."""

    id: str
    type: str
    began: datetime
    ended: datetime
    result: list[Payload]
    failure: Failure | None


class _Time(TypedDict):
    seconds: int
    nanos: int


def local_marker(event: HistoryEvent) -> LocalMarker | None:
    """The marker of a local activity; None for any other event."""
    marker = event.marker_recorded_event_attributes
    if marker.marker_name != _NAME:
        return None
    # Written by the SDK's core, which uses no codec.
    data = json.loads(marker.details["data"].payloads[0].data)
    when = event.event_time.ToDatetime(UTC)
    return LocalMarker(
        id=data["activity_id"],
        type=data["activity_type"],
        began=_time(data["original_schedule_time"]) or when,
        ended=_time(data["complete_time"]) or when,
        result=[*marker.details["result"].payloads] if "result" in marker.details else [],
        failure=marker.failure if marker.HasField("failure") else None,
    )


def _time(value: _Time | None) -> datetime | None:
    if value is None:
        return None
    return datetime.fromtimestamp(value["seconds"], UTC) + timedelta(microseconds=value["nanos"] // 1000)

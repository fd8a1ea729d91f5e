"""The log as OCSF events, checked with the official schema."""

import json
from typing import cast

import jsonschema_rs
from ocsf_json_schema import (
    OcsfJsonSchemaEmbedded,
    get_ocsf_schema,  # pyright: ignore[reportUnknownVariableType]
)

from countermand.saga.audit.database import read_log
from countermand.saga.audit.export import VERSION, export_ocsf
from countermand.saga.model.types import JsonObject
from tests.support.audit.trails import Trail


def exported(trail: Trail) -> list[JsonObject]:
    with read_log(trail.path) as reader:
        return [json.loads(line) for line in export_ocsf(reader)]


def test_every_entry_is_a_valid_event(trail: Trail) -> None:
    schema = OcsfJsonSchemaEmbedded(get_ocsf_schema(version=VERSION))
    validator = jsonschema_rs.validator_for(cast("JsonObject", schema.get_class_schema("api_activity")))

    events = exported(trail)

    assert len(events) == 10 * 6 + 1
    assert [error.message for event in events for error in validator.iter_errors(event)] == []
    assert not validator.is_valid({**events[0], "severity_id": "high"})


def test_an_event_names_the_person_the_tool_and_the_saga(trail: Trail) -> None:
    decided = exported(trail)[-1]

    assert decided["actor"] == {"user": {"name": "grace", "type_id": 2}}
    assert decided["api"] == {"operation": "residual authorize"}
    assert decided["resources"] == [{"uid": "s3", "type": "saga"}]
    assert (decided["severity_id"], decided["status_id"]) == (4, 1)


def test_the_type_follows_from_the_activity(trail: Trail) -> None:
    step = next(event for event in exported(trail) if event["activity_name"] == "step")

    assert (step["activity_id"], step["type_uid"], step["api"]) == (1, 600301, {"operation": "step authorize"})

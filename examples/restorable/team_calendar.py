# pyright: basic
"""An agent that keeps a calendar on a CalDAV server, such as Radicale. With ETags, each undo is atomic.

Set CALDAV_URL to the folder of a user's calendars, and pass a calendar that has the event "standup"::

    python team_calendar.py work
"""

import os
import sys
from datetime import datetime, timedelta

import httpx
import vobject
from langchain.agents import create_agent
from langchain_core.messages import HumanMessage

from countermand import Call, Countermand, SagaRolledBack, read_only, restorable
from countermand.testing import ScriptCall, ScriptedModel, ScriptStep

api = httpx.Client(base_url=os.environ["CALDAV_URL"], timeout=30)

# The server has no queue and no replica, so it applies and shows a write at once.
MOMENT = timedelta(seconds=1)

FIELDS = ("summary", "location", "description", "status")
EVENT_LOCK = "event:{args.calendar}/{args.uid}"


def path_of(call: Call) -> str:
    return f"{call.args['calendar']}/{call.args['uid']}.ics"


def get(call: Call) -> dict | None:
    """An event as a whole, or None if it does not exist."""
    response = api.get(path_of(call))
    if response.status_code == httpx.codes.NOT_FOUND:
        return None
    ics = response.raise_for_status().text
    # By the summary, a saga recognizes the event that create_event has made, if the answer to that call is lost.
    return {"ics": ics, "summary": vobject.readOne(ics).vevent.summary.value, "etag": response.headers["ETag"]}


def put(calendar: str, uid: str, value: dict, version: str | None) -> None:
    """Store an event as a whole, unless it has another version by now. A new event has none."""
    condition = {"If-Match": version} if version else {"If-None-Match": "*"}
    api.put(f"{calendar}/{uid}.ics", content=value["ics"], headers=condition).raise_for_status()


def put_back(call: Call) -> None:
    """Store an event as it was before a call."""
    put(call.args["calendar"], call.args["uid"], call.value, call.version)


def delete(call: Call) -> None:
    """Delete an event, unless it has another version by now."""
    api.delete(path_of(call), headers={"If-Match": call.version}).raise_for_status()


def get_fields(call: Call) -> dict | None:
    """The fields of an event, or None if it does not exist."""
    if (stored := get(call)) is None:
        return None
    event = vobject.readOne(stored["ics"]).vevent
    return {name: event.getChildValue(name) for name in FIELDS} | {"etag": stored["etag"]}


def put_fields(calendar: str, uid: str, value: dict, version: str | None = None) -> None:
    """Set some fields of an event. None removes a field."""
    stored = api.get(f"{calendar}/{uid}.ics").raise_for_status()
    document = vobject.readOne(stored.text)
    for name, text in value.items():
        document.vevent.contents.pop(name, None)
        if text is not None:
            document.vevent.add(name).value = text
    put(calendar, uid, {"ics": document.serialize()}, version or stored.headers["ETag"])


def given_fields(call: Call) -> dict:
    """The fields that a call sets."""
    return {name: value for name, value in call.args.items() if name in FIELDS}


updates_event = restorable(
    read=get_fields,
    write=lambda call: put_fields(call.args["calendar"], call.args["uid"], call.value, call.version),
    sets=given_fields,
    locks=EVENT_LOCK,
    version="etag",
    lands_within=MOMENT,
    visible_within=MOMENT,
)


@read_only
def list_events(calendar: str) -> dict[str, str]:
    """The summaries of a calendar's events, by uid."""
    events = vobject.readOne(api.get(f"{calendar}/").raise_for_status().text).contents.get("vevent", [])
    return {event.uid.value: event.summary.value for event in events}


@updates_event
def rename_event(calendar: str, uid: str, summary: str) -> None:
    """Change the summary of an event."""
    put_fields(calendar, uid, {"summary": summary})


@updates_event
def move_event(calendar: str, uid: str, location: str) -> None:
    """Change the location of an event."""
    put_fields(calendar, uid, {"location": location})


@updates_event
def set_status(calendar: str, uid: str, status: str) -> None:
    """Make an event "TENTATIVE", "CONFIRMED" or "CANCELLED"."""
    put_fields(calendar, uid, {"status": status})


@restorable(
    read=get,
    write=put_back,
    locks=EVENT_LOCK,
    delete=delete,
    sets=given_fields,
    version="etag",
    lands_within=MOMENT,
    visible_within=MOMENT,
)
def create_event(calendar: str, uid: str, summary: str, start: datetime) -> None:
    """Create an event."""
    document = vobject.iCalendar()
    event = document.add("vevent")
    for name, value in {"uid": uid, "summary": summary, "dtstart": start}.items():
        event.add(name).value = value
    put(calendar, uid, {"ics": document.serialize()}, None)


@restorable(
    read=get,
    write=put_back,
    locks=EVENT_LOCK,
    sets=lambda _: None,  # the event no longer exists
    version="etag",
    lands_within=MOMENT,
    visible_within=MOMENT,
)
def delete_event(calendar: str, uid: str) -> None:
    """Delete an event."""
    api.delete(f"{calendar}/{uid}.ics").raise_for_status()


TOOLS = [list_events, rename_event, move_event, set_status, create_event, delete_event]

if __name__ == "__main__":
    calendar = sys.argv[1]
    script = [
        ("move_event", {"uid": "standup", "location": "Room 2"}),
        ("create_event", {"uid": "review", "summary": "Review", "start": "2027-01-04T10:00"}),
        ("delete_event", {"uid": "standup"}),
        ("rename_event", {"uid": "no-such-event", "summary": "Planning"}),
    ]
    steps = [ScriptStep(calls=(ScriptCall(tool=name, args={"calendar": calendar, **args}),)) for name, args in script]
    model = ScriptedModel(steps=(*steps, ScriptStep(say="Done.")))
    with Countermand(name="team-calendar") as sagas:
        agent = sagas.wrap(create_agent(model, TOOLS))
        try:
            agent.invoke({"messages": [HumanMessage("Rearrange Monday")]})
        except SagaRolledBack as rolled_back:
            print(f"{rolled_back.report.state}: {rolled_back.message}")

"""Gives the dates among a call's arguments their time zones back. Their JSON has only an offset.

Say a tool books 9:00 in Oslo for four weeks, during which the clocks change. With the first day's offset alone, its
undo would look for the later bookings at 10:00. So the step's recorded context names the zone of each date.
"""

from collections.abc import Iterator
from copy import deepcopy
from datetime import datetime
from zoneinfo import ZoneInfo

from countermand.saga.model.types import RecordedContext
from countermand.tools.adapters.result_serialization import parts_of

ZONE_OF = "zone of "
"""In a recorded context, precedes a date and time in ISO 8601."""


def zones_in(arguments: object) -> RecordedContext:
    """The entries that a step's context needs for these arguments."""
    zones = {_entry_of(each): each.tzinfo.key for each in _datetimes_in(arguments) if isinstance(each.tzinfo, ZoneInfo)}
    return tuple((name, zone) for name, zone in zones.items() if zone)


def with_zones[T](arguments: T, context: RecordedContext) -> T:
    """Return recorded arguments with the zones that ``zones_in`` has found."""
    zones = {name: ZoneInfo(zone) for name, zone in context if name.startswith(ZONE_OF)}
    if not zones:
        return arguments
    known = [each for each in _datetimes_in(arguments) if _entry_of(each) in zones]
    # ``deepcopy`` takes the copy of an object from its memo, if that has one.
    return deepcopy(arguments, {id(each): each.astimezone(zones[_entry_of(each)]) for each in known})


def _entry_of(moment: datetime) -> str:
    return ZONE_OF + moment.isoformat()


def _datetimes_in(value: object) -> Iterator[datetime]:
    if isinstance(value, datetime):
        yield value
    for part in parts_of(value):
        yield from _datetimes_in(part)

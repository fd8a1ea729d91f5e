"""Shrinks a failing case, one small change at a time, for as long as it fails in the same way."""

from collections.abc import Callable, Iterator
from dataclasses import fields, replace

from tests.integration.programs.case import Case, Kind, Part, Trouble
from tests.integration.programs.judge import Verdict

_HAS_CODE = {Kind.TASK, Kind.REPEAT, Kind.FALLBACK}
"""The statements whose bodies can take their place."""


def shrink(case: Case, verdict: Verdict, judge: Callable[[Case], Verdict]) -> tuple[Case, Verdict]:
    """Return a case with the same outcome, which no single simplification keeps, and its verdict."""
    while True:
        for simpler in _simpler_cases(case):
            if (its_verdict := judge(simpler)).outcome is verdict.outcome:
                case = simpler
                verdict = its_verdict
                break
        else:
            return case, verdict


def _simpler_cases(case: Case) -> Iterator[Case]:
    for place in range(len(case.faults)):
        yield replace(case, faults=case.faults[:place] + case.faults[place + 1 :])
    if (chat := case.chat) and len(chat.messages) > 1:
        for place in range(len(chat.messages)):
            yield replace(case, chat=replace(chat, messages=chat.messages[:place] + chat.messages[place + 1 :]))
    for program in _simpler_parts(case.program):
        if program.size:
            yield replace(case, program=program)
    for setting in fields(case.user):
        if setting.name != "is_served" and getattr(case.user, setting.name) != setting.default:
            simpler = replace(case, user=replace(case.user, **{setting.name: setting.default}))
            if _can_run(simpler):
                yield simpler


def _can_run(case: Case) -> bool:
    if case.user.is_served:
        return case.user.is_async or not case.program.has(Kind.AGENT)
    return case.user.is_async or all(fault.trouble is not Trouble.CANCEL for fault in case.faults)


def _simpler_parts(part: Part) -> Iterator[Part]:
    """The part with one change, the largest changes first."""
    for place, inner in enumerate(part.body):
        before = part.body[:place]
        after = part.body[place + 1 :]
        if before or after:
            yield replace(part, body=before + after)
        if part.kind is not Kind.GATHER and (unpacked := _unpacked(inner, part)):
            yield replace(part, body=before + unpacked + after)
    for option in sorted(part.options):
        yield replace(part, options=part.options - {option})
    if part.times > 1:
        yield replace(part, times=part.times - 1)
    for place, inner in enumerate(part.body):
        for simpler in _simpler_parts(inner):
            yield replace(part, body=(*part.body[:place], simpler, *part.body[place + 1 :]))


def _unpacked(part: Part, within: Part) -> tuple[Part, ...]:
    """The parts that could stand in the place of one; none if it has to stay."""
    if part.kind is Kind.PARALLEL:
        return tuple(stage for branch in part.body for stage in branch.body)
    is_stage = within.kind in {Kind.GRAPH, Kind.BRANCH, Kind.LOOP}
    return (
        part.body
        if part.kind in {*_HAS_CODE, Kind.GATHER} or (is_stage and part.kind in {Kind.GRAPH, Kind.LOOP, Kind.SEND})
        else ()
    )

"""The results of the searches as tables. ``docs/concepts/evidence.md`` shows the one of ``searches``."""

from collections.abc import Iterable, Iterator

from tests.protocol.rules import ALL_RULES, Rule
from tests.protocol.search import Bounds, Result, search

SMALL = (Bounds(steps=1, faults=3), Bounds(steps=2, faults=1))
"""Checked in CI."""

LARGE = (Bounds(steps=1, faults=4), Bounds(steps=2, faults=2))
"""Checked by ``make proofs``."""

_SMALLEST_FIRST = (Bounds(steps=1, faults=1), Bounds(steps=1, faults=2), Bounds(steps=2, faults=1), SMALL[0])


def check(bounds: Bounds) -> Result:
    """Search all sagas within these bounds; the result has the first violation, if any."""
    results = [search(saga) for saga in bounds.sagas()]
    violated = next((result for result in results if result.violated), results[0])
    return violated._replace(
        states=sum(result.states for result in results), transitions=sum(result.transitions for result in results)
    )


def without(rule: Rule) -> Result | None:
    """The smallest saga's shortest way to a violation without a rule; None if there is none."""
    results = (search(saga, ALL_RULES - {rule}) for bounds in _SMALLEST_FIRST for saga in bounds.sagas())
    return next((result for result in results if result.violated), None)


def searches(bounds: Iterable[Bounds]) -> Iterator[str]:
    """One row for each search with all rules."""
    yield "| sagas with | states | transitions | violations |"
    yield "| --- | ---: | ---: | --- |"
    for bound in bounds:
        result = check(bound)
        verdict = f"{result.violated}: {'; '.join(result.trace)}" if result.violated else "none"
        yield f"| {bound} | {result.states:,} | {result.transitions:,} | {verdict} |"


def removals() -> Iterator[str]:
    """One row for each rule: where it is enforced, and what happens without it."""
    yield "| rule | enforced by | without it | shortest way there |"
    yield "| --- | --- | --- | --- |"
    for rule in Rule:
        result = without(rule) or Result(0, 0, "nothing")
        function = rule.function.rpartition(":")[2]
        yield f"| {rule.text} | `{function}` | {result.violated} | {'; '.join(result.trace)} |"

"""The outcomes that ``completion.py`` counts, and the README's chart of them."""

from collections import Counter
from collections.abc import Iterator, Mapping
from enum import StrEnum


class Outcome(StrEnum):
    """How an order has ended. Each order has exactly one outcome."""

    EXACTLY_ONCE = "completed exactly once"
    NO_EFFECT = "failed, with no effect"
    REPORTED = "reported to a person"
    DUPLICATED = "completed with a duplicate"
    LEFT_BEHIND = "failed, with effects left"
    FALSE_REPORT = "false report"


Bars = Mapping[str, Mapping[str, Counter[Outcome]]]
"""The counts by kind of tool, and then by contender."""

# From Okabe and Ito's palette, which colour-blind readers can tell apart. Each has a colour for its label.
_COLOURS = {
    Outcome.EXACTLY_ONCE: ("#0072b2", "#fff"),
    Outcome.NO_EFFECT: ("#a5d5f2", "#000"),
    Outcome.REPORTED: ("#f0e442", "#000"),
    Outcome.DUPLICATED: ("#b34700", "#fff"),
    Outcome.LEFT_BEHIND: ("#cc79a7", "#000"),
    Outcome.FALSE_REPORT: ("#000", "#fff"),
}
HEADINGS = {
    "key": "The service accepts idempotency keys",
    "probe": "No key, but a created object can be looked up",
    "irreversible": "The same, and the writes can't be undone (at its deadline, a run pauses, and is resumed later)",
    "read": "No key, but an updated object can be read",
    "nothing": "No key, and no lookup",
}
_ASSUMPTION = "Without a key, Countermand assumes by default that an unanswered request shows within 310 s, or never."

# In pixels.
_WIDTH = 810
_MARGIN = 16
_BAR_LEFT = 245
_BAR_WIDTH = _WIDTH - _BAR_LEFT - _MARGIN
_BAR_HEIGHT = 22
_LINE_HEIGHT = 26
_LEGEND_ENTRY_WIDTH = 195


def chart(bars: Bars) -> str:
    """Draw a stacked bar for each contender and kind of tool, as SVG."""
    shapes = [f'<text x="{_MARGIN}" y="26" font-size="16">How an order ends if it meets one transient fault</text>']
    top = 44
    for kind, by_contender in bars.items():
        shapes.append(f'<text x="{_MARGIN}" y="{top + 17}" font-weight="bold">{HEADINGS[kind]}</text>')
        top += _LINE_HEIGHT
        for contender, counts in by_contender.items():
            shapes += _bar(contender, counts, top)
            top += _LINE_HEIGHT
        top += 6

    seen = {outcome for by_contender in bars.values() for counts in by_contender.values() for outcome in counts}
    legend = [outcome for outcome in Outcome if outcome in seen]
    per_line = _WIDTH // _LEGEND_ENTRY_WIDTH
    for first in range(0, len(legend), per_line):
        shapes += _legend_line(legend[first : first + per_line], top + 8)
        top += _LINE_HEIGHT

    shapes.append(f'<text x="{_MARGIN}" y="{top + 22}" font-style="italic">{_ASSUMPTION}</text>')
    top += _LINE_HEIGHT

    size = f"0 0 {_WIDTH} {top + _MARGIN}"
    frame = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="{size}" font-family="sans-serif" font-size="13">'
    return "\n".join([frame, '<rect width="100%" height="100%" fill="#fff"/>', *shapes, "</svg>\n"])


def _bar(contender: str, counts: Counter[Outcome], top: int) -> Iterator[str]:
    baseline = top + 16
    yield f'<text x="{_MARGIN}" y="{baseline}">{contender}</text>'
    left = float(_BAR_LEFT)
    for outcome in Outcome:
        if not counts[outcome]:
            continue
        share = counts[outcome] / counts.total()
        width = share * _BAR_WIDTH
        fill, ink = _COLOURS[outcome]
        yield f'<rect x="{left:.1f}" y="{top}" width="{width:.1f}" height="{_BAR_HEIGHT}" fill="{fill}"/>'
        middle = left + width / 2
        yield f'<text x="{middle:.1f}" y="{baseline}" text-anchor="middle" fill="{ink}">{100 * share:.0f} %</text>'
        left += width


def _legend_line(outcomes: list[Outcome], top: int) -> Iterator[str]:
    for column, outcome in enumerate(outcomes):
        left = _MARGIN + column * _LEGEND_ENTRY_WIDTH
        fill, _ = _COLOURS[outcome]
        yield f'<rect x="{left}" y="{top}" width="14" height="14" fill="{fill}"/>'
        yield f'<text x="{left + 20}" y="{top + 12}">{outcome}</text>'

"""Detects superlinear time: repeats a part of an input up to two sizes, and compares the processor times."""

import gc
import random
import re
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

Run = Callable[[bytes], object]

FACTOR = 8
"""The larger input has this many times the bytes. Quadratic code then takes 64 times as long."""

_SMALL = 2_000
_SUSPICIOUS = 1.6 * FACTOR
_SUPERLINEAR = 3 * FACTOR
_MEASURABLE_SECONDS = 0.05


class Superlinear(AssertionError):
    """The time grows faster than the input."""


class Stretch(NamedTuple):
    """An input whose middle can be repeated."""

    head: bytes
    middle: bytes
    tail: bytes

    def to(self, size: int) -> bytes:
        return self.head + self.middle * (size // len(self.middle) + 1) + self.tail


def stretch_of(data: bytes) -> Stretch:
    """Choose a line, a few bytes, or any part. The choice depends only on the input, so a finding can be repeated."""
    chance = random.Random(data)  # noqa: S311 - no secret
    start = chance.randrange(len(data))
    line = (data.rfind(b"\n", 0, start) + 1, data.find(b"\n", start) + 1 or len(data))
    few_bytes = (start, start + chance.randint(1, 6))
    any_part = (start, chance.randint(start + 1, len(data)))
    start, end = chance.choice([line, few_bytes, any_part])
    # Patterns are slowest where they fail, for lack of their end.
    tail = chance.choice([data[end:], b""])
    return Stretch(data[:start], data[start:end], tail)


def short_stretches(data: bytes) -> Iterator[Stretch]:
    """The first lines of an input; each of its words and signs; and each two of these that follow each other."""
    # The first byte may choose what a target does.
    for line_end in re.finditer(rb"\n", data[1:]):
        yield Stretch(data[:1], data[1 : line_end.end() + 1], b"")
    seen: set[bytes] = set()
    for token in re.compile(rb"(?s)(?=(\w+|.)(\w+|.)?)(?:\w+|.)").finditer(data, 1):
        for middle in {token[1], token[1] + (token[2] or b"")} - seen:
            seen.add(middle)
            yield Stretch(data[: token.start()], middle, b"")


def check_growth(run: Run, stretch: Stretch) -> None:
    """Raise ``Superlinear`` if a quick measurement is suspicious, and the best of three larger ones confirms it."""
    medium = FACTOR * _SMALL
    # So short a run takes several times as long with a cold cache, which would hide the growth.
    small = min(_seconds(run, stretch.to(_SMALL)) for _ in range(2))
    if _seconds(run, stretch.to(medium)) < _SUSPICIOUS * small:
        return
    shorter = min(_seconds(run, stretch.to(medium)) for _ in range(3))
    limit = max(_SUPERLINEAR * shorter, _MEASURABLE_SECONDS)
    if all(_seconds(run, stretch.to(FACTOR * medium)) > limit for _ in range(3)):
        raise Superlinear(
            f"{medium:,} bytes take {shorter:.3f} s, {FACTOR} times as many over {limit:.3f} s: {stretch}"
        )


def _seconds(run: Run, data: bytes) -> float:
    # A collection takes time in proportion to all objects of the process.
    gc.disable()
    try:
        began = time.thread_time()
        run(data)
        return time.thread_time() - began
    finally:
        gc.enable()

"""Fuzz targets with atheris, one after the other: ``python -m tests.fuzz.fuzzer [--seconds N] [TARGET ...]``.

Inputs and findings are kept in ``build/fuzz/TARGET``. Each run first repeats them.
"""

import argparse
import multiprocessing
import sys
import zlib
from pathlib import Path

import atheris
from atheris.import_hook import instrument_imports

from tests.fuzz.growth import check_growth, short_stretches, stretch_of

_TIMED_EVERY = 16
"""Timing an input takes as long as running hundreds."""


def fuzz(name: str, seconds: int) -> None:
    """Fuzz one target. libFuzzer then ends the process."""
    with instrument_imports(include=["countermand"]):
        from tests.fuzz.targets import TARGETS  # noqa: PLC0415 - to be instrumented

    target = TARGETS[name]
    folder = Path("build/fuzz", name)
    inputs = folder / "inputs"
    inputs.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds):
        (inputs / f"seed-{number}").write_bytes(seed)
    words = folder / "words"
    escaped = ("".join(f"\\x{byte:02x}" for byte in word) for word in target.words)
    words.write_text("".join(f'"{word}"\n' for word in escaped), "ascii")

    def run(data: bytes) -> None:
        target.run(data)
        if data and zlib.crc32(data) % _TIMED_EVERY == 0:
            check_growth(target.run, stretch_of(data))

    options = [f"-max_total_time={seconds}", "-max_len=512", "-timeout=120", "-print_final_stats=1"]
    if target.words:
        options.append(f"-dict={words}")
    atheris.Setup([name, *options, f"-artifact_prefix={inputs}/", str(inputs)], run)
    atheris.Fuzz()


def main() -> int:
    from tests.fuzz.targets import TARGETS  # noqa: PLC0415 - see above

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=600, help="for each target")
    parser.add_argument("targets", nargs="*", help=f"of {', '.join(TARGETS)}; by default all")
    given = parser.parse_args()
    for name in given.targets or TARGETS:
        # Coverage does not lead to a slow regular expression, and chance seldom does.
        for seed in TARGETS[name].seeds:
            for stretch in short_stretches(seed):
                check_growth(TARGETS[name].run, stretch)
        process = multiprocessing.get_context("spawn").Process(target=fuzz, args=(name, given.seconds))
        process.start()
        process.join()
        if process.exitcode:
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())

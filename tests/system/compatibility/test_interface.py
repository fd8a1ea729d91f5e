"""What a release has made public is still there."""

from pathlib import Path

from tests.integration.compatibility.interface import interface

REMOVED: set[str] = set()
"""The lines of an ``interface.txt`` that were removed after their deprecation, as docs/compatibility.md describes."""


def test_what_a_release_has_made_public_is_still_there(release: Path) -> None:
    promised = set((release / "interface.txt").read_text("utf-8").splitlines())

    assert promised - interface() - REMOVED == set(), (
        "Users' code and scripts depend on these. Keep them working, with a deprecation warning, for at least one "
        "minor release. Only then remove them, and list them in REMOVED. See docs/compatibility.md."
    )

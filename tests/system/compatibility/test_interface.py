"""What a release has made public is still there."""

from pathlib import Path

from tests.integration.compatibility.interface import interface

REMOVED: set[str] = set()
"""The lines of an ``interface.txt`` that an upgrade step of the changelog has removed."""


def test_what_a_release_has_made_public_is_still_there(release: Path) -> None:
    promised = set((release / "interface.txt").read_text("utf-8").splitlines())

    assert promised - interface() - REMOVED == set(), (
        "Users' code and scripts depend on these. Keep them, or write an upgrade step in the changelog and list "
        "them in REMOVED. See docs/compatibility.md."
    )

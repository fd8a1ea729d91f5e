"""Sample histories for the tests of code that reads them. A test may name their events, but they need not replay."""

from pathlib import Path

HISTORIES = Path(__file__).parent

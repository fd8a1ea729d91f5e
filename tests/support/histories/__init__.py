"""Exports and replays Temporal's histories.

The samples in this folder are for tests of code that reads histories. A test may name their events, but they need not
replay.
"""

from pathlib import Path

HISTORIES = Path(__file__).parent

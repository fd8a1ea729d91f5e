"""The limits that Temporal sets to a batch. A command's help quotes them, so this module imports nothing."""

LINES_PER_RUN = 500
"""Continue as new long before the limits of a run (51,200 events, 50 MB); a line adds some 20 KB of history."""

MAX_CONCURRENCY = 500
"""Sagas at once; the server allows a workflow 2,000 pending children."""

MAX_WAITING = 1_000
"""The most lines that may wait, as for an approval, without counting against the concurrency."""

"""Errors of the embedded servers. Each message is one line that says how to fix it."""

from countermand.saga.model.errors import CountermandError


class EmbeddedError(CountermandError):
    """An embedded server could not be started or reached."""

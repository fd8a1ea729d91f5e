"""The audit log's error."""

from countermand.saga.model.errors import CountermandError


class AuditError(CountermandError):
    """An audit operation failed. The message says what is wrong and how to fix it."""

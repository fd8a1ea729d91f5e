"""The audit log of the settings."""

from pathlib import Path

from countermand.saga.audit.log import LOG_FILE, SALTS_FILE, AuditLog
from countermand.settings import Settings


def open_audit_log(settings: Settings) -> AuditLog:
    """Open the log for writing.

    Raises:
        AuditError: There is no signing key, or a database can't be opened.
    """
    return AuditLog.in_folder(
        settings.state_folder,
        database=settings.audit_database,
        salts=settings.audit_salts,
        witness=settings.audit_witness,
    )


def log_place(settings: Settings) -> str | Path:
    """The file or the database URL of the log."""
    return settings.audit_database or settings.state_folder / LOG_FILE


def salts_place(settings: Settings) -> str | Path:
    """The file or the database URL of the log's salts."""
    return settings.audit_salts or settings.state_folder / SALTS_FILE

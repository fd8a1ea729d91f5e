"""The keys of a benchmark's state folder."""

from pathlib import Path

from countermand.payloads.encryption import KEY_FILE, new_key
from countermand.saga.audit.keys import create_development_key


def create_keys(folder: Path) -> None:
    """Sign the audit log and encrypt all payloads, as by default. ``load_cipher(folder)`` then returns the cipher."""
    create_development_key(folder)
    (folder / KEY_FILE).write_text(new_key(), "utf-8")

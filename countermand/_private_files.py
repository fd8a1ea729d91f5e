"""Folders and files that only their user can read."""

from pathlib import Path


def make_private_folder(folder: Path) -> None:
    """Create a folder and its missing parents, each closed to other users. Existing ones stay as they are."""
    # ``mkdir(parents=True)`` applies its mode only to the last folder.
    if not folder.parent.exists():
        make_private_folder(folder.parent)
    folder.mkdir(mode=0o700, exist_ok=True)

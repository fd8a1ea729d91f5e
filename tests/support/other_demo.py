"""Replaces the demo in the processes that a test starts."""

from pathlib import Path


def install_demo(folder: Path, name: str) -> None:
    """Make ``module:attribute`` the demo of the processes that have this folder on their ``PYTHONPATH``."""
    package = folder / "other_demo-1.0.dist-info"
    package.mkdir(parents=True)
    (package / "METADATA").write_text("Name: other-demo\nVersion: 1.0\n")
    (package / "entry_points.txt").write_text(f"[countermand.demo]\nother = {name}\n")

"""The commands that the help shows."""

from collections.abc import Iterator

from cyclopts import App

from countermand.cli import main

GLOBAL_FLAGS = {"--help", "-h", "--version"}


def commands(app: App, *path: str) -> Iterator[tuple[str, ...]]:
    """The words of every command that the help shows, without groups."""
    names = [name for name in app if name not in GLOBAL_FLAGS and app[name].show]
    for name in names:
        yield from commands(app[name], *path, name)
    if path and not names:
        yield path


ALL_COMMANDS = sorted(commands(main.app))

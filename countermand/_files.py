"""Private files that Countermand creates, and one-line errors for those that users write."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path

import yaml
from pydantic import ValidationError

Location = tuple[int | str, ...]
"""The path of a field, as pydantic reports it."""


# Folders and files that only their user can read.


def make_private_folder(folder: Path) -> None:
    """Create a folder and its missing parents, each closed to other users. Existing ones stay as they are."""
    # ``mkdir(parents=True)`` applies its mode only to the last folder.
    if not folder.parent.exists():
        make_private_folder(folder.parent)
    folder.mkdir(mode=0o700, exist_ok=True)


# One-line errors for the files that users write: scripts and prices.


def dotted(location: Location) -> str:
    """A field's path as ``steps.0.tool``."""
    return ".".join(map(str, location))


@contextmanager
def reading_file(
    name: str, invalid: Callable[[str], Exception], describe: Callable[[Location], str] = dotted
) -> Generator[None]:
    """Raise ``invalid`` if the body can't read, parse or validate a file.

    The parser's own errors are left out, because they quote the file, which may contain a secret.

    Args:
        name: The file, as the message begins with it.
        invalid: The type of the error.
        describe: Names an invalid field.
    """
    try:
        yield
    except UnicodeDecodeError:
        raise invalid(f"{name}: not UTF-8: convert it to UTF-8") from None
    except OSError as error:
        raise invalid(f"{name}: {error.strerror}") from error
    except yaml.YAMLError as error:
        mark = error.problem_mark if isinstance(error, yaml.MarkedYAMLError) else None
        where = f", in line {mark.line + 1}, column {mark.column + 1}" if mark else ""
        raise invalid(f"{name}: not valid YAML{where}") from None
    except ValidationError as error:
        first = error.errors()[0]
        field = describe(first["loc"]) if first["loc"] else "the file"
        raise invalid(f"{name}: {field}: {first['msg'].removeprefix('Value error, ')}") from None

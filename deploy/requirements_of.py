"""Prints what the application in the current folder requires, as a requirements file. The Dockerfile runs it."""

import json
import tomllib
from collections.abc import Iterator
from pathlib import Path


def requirements(dependency: str) -> Iterator[str]:
    """The lines for one of the ``dependencies`` of langgraph.json: a package, or a folder."""
    if not dependency.startswith("."):
        yield dependency
        return
    folder = Path(dependency).resolve(strict=True)
    if (listed := folder / "requirements.txt").is_file():
        yield f"-r {listed.as_uri()}"
    file = folder / "pyproject.toml"
    project = tomllib.loads(file.read_text("utf-8")) if file.is_file() else {}
    if "build-system" in project or (folder / "setup.py").is_file():
        # Editable, because langgraph.json names files: a copy would declare each tool a second time.
        yield f"-e {folder.as_uri()}"
    else:
        yield from project.get("project", {}).get("dependencies", ())


if __name__ == "__main__":
    settings = Path("langgraph.json")
    for name in json.loads(settings.read_bytes()).get("dependencies", ["."]) if settings.is_file() else ["."]:
        print(*requirements(name), sep="\n")

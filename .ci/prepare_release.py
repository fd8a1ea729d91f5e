#!/usr/bin/env python3
"""Check that the checkout in the working folder may be released under a tag, and make its README fit for PyPI.

PyPI shows the README without the repository around it, so relative links and images break there. This program rewrites
them in place, to the addresses of the tagged files on GitHub. The release workflow runs it before it builds.

Usage: .ci/prepare_release.py TAG ADDRESS_OF_THE_REPOSITORY
"""

import re
import sys
import tomllib
from pathlib import Path

README = Path("README.md")
IMAGE_SUFFIXES = {".gif", ".jpeg", ".jpg", ".png", ".svg"}

CODE = r"^ *```(?s:.*?)^ *```|`[^`\n]*`"
BEFORE_TARGET = r"""\]\(|^\[[^\]\n]+\]: +|\b(?:href|src)=["']"""
"""What precedes a target: in a link or an image, in the definition of a reference, and in HTML."""
RELATIVE_TARGET = r"""(?!\w+:|//)[^\s)"']+"""
CODE_OR_LINK = re.compile(f"{CODE}|(?P<before>{BEFORE_TARGET})(?P<target>{RELATIVE_TARGET})", re.MULTILINE)


def find_problems(tag: str) -> list[str]:
    """Return the reasons against a release. PyPI never lets a version be replaced, so none can be repaired later."""
    version = tomllib.loads(Path("pyproject.toml").read_text("utf-8"))["project"]["version"]
    changelog = Path("CHANGELOG.md").read_text("utf-8")
    readme = " ".join(README.read_text("utf-8").split())

    problems: list[str] = []
    if tag != f"v{version}":
        problems.append(f"the tag is {tag}, but pyproject.toml has the version {version}")
    if not re.search(rf"^## {re.escape(version)}( |$)", changelog, re.MULTILINE):
        problems.append(f"CHANGELOG.md has no heading '## {version}'")
    if "not on PyPI" in readme:
        problems.append("README.md still says that the package is not on PyPI")
    return problems


def with_absolute_links(markdown: str, repository: str, tag: str) -> str:
    """Point each relative link to GitHub's page for the file, and each image to the file itself."""

    def rewrite(found: re.Match[str]) -> str:
        target = found["target"]
        if target is None:
            # Code such as ``handlers[0](request)`` only looks like a link.
            return found[0]
        if target.startswith("#"):
            target = README.name + target
        view = "raw" if Path(target).suffix in IMAGE_SUFFIXES else "blob"
        return f"{found['before']}{repository}/{view}/{tag}/{target}"

    return CODE_OR_LINK.sub(rewrite, markdown)


def main() -> None:
    """Exit with the problems, if there are any. Otherwise rewrite the README."""
    match sys.argv:
        case [_, tag, repository]:
            if problems := find_problems(tag):
                sys.exit("\n".join(problems))
            README.write_text(with_absolute_links(README.read_text("utf-8"), repository, tag), "utf-8")
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()

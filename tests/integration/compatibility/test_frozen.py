"""The files of a release never change, and what a release has made public is still there."""

import base64
import gzip
import re
import tomllib
from pathlib import Path

import pytest

from tests.integration.compatibility.frozen import FOLDER, MANIFEST, RELEASES, checksum, manifest_of
from tests.integration.compatibility.interface import interface

FROZEN = {
    "0.4": "428aca0622e8a32fffbf8543a31c3db0db903acf07d2b303f5879ff9ba0f60b6",
}
"""The checksum of each release's manifest. A release adds a line, and nobody changes one."""

UNRELEASED = "next"
"""The one folder that is not frozen: a recording of the code since the last release."""

REMOVED: set[str] = set()
"""The lines of an ``interface.txt`` that were removed after their deprecation, as docs/compatibility.md describes."""

NEVER_CHANGE = (
    "These files stand for what users' servers hold, and nobody can record those again. Restore them with git, and "
    "change the code instead: guard workflow code with workflow.patched(), add a migration, or give a new field a "
    "default. Record new behaviour with 'make freeze RELEASE=next'. See 'Stay compatible' in CONTRIBUTING.md."
)


def test_no_frozen_file_was_changed_removed_or_added() -> None:
    assert {release.name for release in RELEASES} - {UNRELEASED} == FROZEN.keys(), NEVER_CHANGE
    for name, frozen_checksum in FROZEN.items():
        manifest = FOLDER / name / MANIFEST
        assert checksum(manifest) == frozen_checksum, NEVER_CHANGE
        assert manifest_of(FOLDER / name) == manifest.read_text("utf-8").splitlines(), NEVER_CHANGE


def test_a_version_that_can_be_released_is_frozen() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text("utf-8"))
    version: str = project["project"]["version"]
    minor = ".".join(version.split(".")[:2])

    assert minor in FROZEN or ".dev" in version, f"run 'make freeze RELEASE={minor}', and add the line that it prints"


@pytest.mark.parametrize("name", FROZEN)
def test_what_a_release_has_made_public_is_still_there(name: str) -> None:
    promised = set((FOLDER / name / "interface.txt").read_text("utf-8").splitlines())

    assert promised - interface() - REMOVED == set(), (
        "Users' code and scripts depend on these. Keep them working, with a deprecation warning, for at least one "
        "minor release. Only then remove them, and list them in REMOVED. See docs/compatibility.md."
    )


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_a_release_names_no_machine_and_no_path(release: Path) -> None:
    for file in filter(Path.is_file, release.rglob("*")):
        text = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
        payloads = [base64.b64decode(data) for data in re.findall(rb'"data":"([^"]*)"', text)]
        blobs = [bytes.fromhex(digits.decode()) for digits in re.findall(rb"X'([0-9A-F]*)'", text)]
        content = b" ".join([text, *payloads, *blobs])

        # Encrypted bytes would match a shorter pattern for a process, such as 1@a, by chance.
        assert not re.findall(rb"\d{3}@[a-zA-Z][\w-]+|/(?:home|Users|root|tmp|usr|work)/\S{1,40}", content), file.name

"""The files of a release never change, and reveal nothing of the machine that recorded them."""

import base64
import gzip
import re
import tomllib
from pathlib import Path

import pytest

from tests.integration.compatibility.frozen import FOLDER, MANIFEST, RELEASES, checksum, manifest_of

FROZEN = {
    "0.4": "b09b6230a282c8ffb1fca2acec838e7f79a9465e87e6b55da701a6627223ddfe",
}
"""The checksum of each release's manifest. A release adds a line, and nobody changes one."""

NEVER_CHANGE = (
    "These files stand for what users' servers hold, and nobody can record those again. Restore them with git, and "
    "change the code instead: guard workflow code with workflow.patched(), add a migration, or give a new field a "
    "default. See 'Stay compatible' in CONTRIBUTING.md."
)


def test_no_frozen_file_was_changed_removed_or_added() -> None:
    assert {release.name for release in RELEASES} == FROZEN.keys(), NEVER_CHANGE
    for name, frozen_checksum in FROZEN.items():
        manifest = FOLDER / name / MANIFEST
        assert checksum(manifest) == frozen_checksum, NEVER_CHANGE
        assert manifest_of(FOLDER / name) == manifest.read_text("utf-8").splitlines(), NEVER_CHANGE


def test_a_version_that_can_be_released_is_frozen() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text("utf-8"))
    version: str = project["project"]["version"]
    minor = ".".join(version.split(".")[:2])

    assert minor in FROZEN or ".dev" in version, f"run 'make freeze RELEASE={minor}', and add the line that it prints"


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_a_release_names_no_machine_and_no_path(release: Path) -> None:
    for file in filter(Path.is_file, release.rglob("*")):
        text = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
        payloads = [base64.b64decode(data) for data in re.findall(rb'"data":"([^"]*)"', text)]
        blobs = [bytes.fromhex(digits.decode()) for digits in re.findall(rb"X'([0-9A-F]*)'", text)]
        content = b" ".join([text, *payloads, *blobs])

        # Encrypted bytes would match a shorter pattern for a process, such as 1@a, by chance.
        assert not re.findall(rb"\d{3}@[a-zA-Z][\w-]+|/(?:home|Users|root|tmp|usr|work)/\S{1,40}", content), file.name

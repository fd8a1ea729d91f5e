"""The files of a release never change."""

import tomllib
from pathlib import Path

from tests.integration.compatibility.frozen import ALL_RELEASES, FOLDER, MANIFEST, checksum, manifest_of

FROZEN = {
    "0.4": "c09d34b08ee33f2d524684691eb0ba1ee047ddcb48c08b27c8d4b62d4f8e27db",
    "0.5": "67fbcab21f5b8fb47c14ba75fff044b70964a15eb1087509b3003ddd12defeb6",
    "0.6": "60b4238c250b94d5d6f6bc7e130cf42fcb2523b26de4c46ebab5164704fa25bc",
    "0.7": "c439519536cf1b8a9ee80bd61cf73ead322b6ac15b92e324bffada9e1081c31e",
    "0.7.1": "c802c8dd4765f43823220777fd29bebdab842996dcc77550bce7d4132c44bc90",
}
"""The checksum of each release's manifest. A release adds a line, and nobody changes one."""

NEVER_CHANGE = (
    "These files stand for what users' servers hold, and nobody can record those again. Restore them with git, and "
    "change the code instead: guard workflow code with workflow.patched(), add a migration, or give a new field a "
    "default. See docs/contributing/releases.md."
)


def test_no_frozen_file_was_changed_removed_or_added() -> None:
    assert {release.name for release in ALL_RELEASES} == FROZEN.keys(), NEVER_CHANGE
    for name, frozen_checksum in FROZEN.items():
        manifest = FOLDER / name / MANIFEST
        assert checksum(manifest) == frozen_checksum, NEVER_CHANGE
        assert manifest_of(FOLDER / name) == manifest.read_text("utf-8").splitlines(), NEVER_CHANGE


def test_a_version_that_can_be_released_is_frozen() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text("utf-8"))
    version: str = project["project"]["version"]
    minor = ".".join(version.split(".")[:2])

    assert minor in FROZEN or ".dev" in version, f"run 'make freeze RELEASE={minor}', and add the line that it prints"

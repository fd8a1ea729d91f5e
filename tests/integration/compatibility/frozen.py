"""The frozen releases: what earlier versions have written, and what the current code must still work with.

Each folder in ``releases/`` was written once, by ``record.py``:

    histories/       Temporal histories of every workflow type
    sqlite/          the databases of the application in ``travel.py``, and Temporal's, with work that is still open
    postgresql/      the same, with Countermand's tables on PostgreSQL
    bundles/         recorded tests of that application
    programs/        the programs of the documentation, and their output
    interface.txt    the public names, commands, exit codes and settings
    SHA256SUMS       the checksums of these files

The code of 0.4 and 0.5 has written their folders, by running the ``work.py`` in them. They have the databases with that
release's ``reports.jsonl`` of their sagas, the bundles, and in ``unfinished/`` a Temporal with sagas that have to end.
"""

import hashlib
from pathlib import Path

FOLDER = Path(__file__).parent / "releases"
ALL_RELEASES = sorted(path for path in FOLDER.glob("*") if path.is_dir())

UPGRADED = [FOLDER / "0.4", FOLDER / "0.5"]
"""The releases whose data needs ``admin setup``, and whose programs and histories are not continued."""

RELEASES = [release for release in ALL_RELEASES if release not in UPGRADED]


MANIFEST = "SHA256SUMS"


def checksum(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()


def manifest_of(release: Path) -> list[str]:
    """The lines that ``sha256sum`` would print for the files of a release."""
    files = [path for path in release.rglob("*") if path.is_file() and path != release / MANIFEST]
    names = sorted(file.relative_to(release).as_posix() for file in files)
    return [f"{checksum(release / name)}  {name}" for name in names]

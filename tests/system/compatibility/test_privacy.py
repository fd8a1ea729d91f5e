"""The files of a release reveal nothing of the machine that recorded them."""

import base64
import gzip
import re
from pathlib import Path


def test_a_release_names_no_machine_and_no_path(release: Path) -> None:
    for file in filter(Path.is_file, release.rglob("*")):
        text = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
        payloads = [base64.b64decode(data) for data in re.findall(rb'"data":"([^"]*)"', text)]
        blobs = [bytes.fromhex(digits.decode()) for digits in re.findall(rb"X'([0-9A-F]*)'", text)]
        content = b" ".join([text, *payloads, *blobs])

        # Encrypted bytes would match a shorter pattern for a process, such as 1@a, by chance.
        assert not re.findall(rb"\d{3}@[a-zA-Z][\w-]+|/(?:home|Users|root|tmp|usr|work)/\S{1,40}", content), file.name

"""The files of a release reveal nothing of the machine that recorded them."""

import base64
import gzip
import re
import socket
from pathlib import Path

import pytest

from tests.integration.compatibility.frozen import ALL_RELEASES, UPGRADED


def test_a_release_names_no_machine_and_no_path(release: Path) -> None:
    assert_names_no_machine(release)


@pytest.mark.parametrize("upgraded", UPGRADED, ids=lambda release: release.name)
def test_neither_does_an_upgraded_release(upgraded: Path) -> None:
    assert_names_no_machine(upgraded)


def assert_names_no_machine(release: Path) -> None:
    # A new recording has new encrypted bytes, in which some name would turn up by chance. It can only name this host.
    host = rb"[a-zA-Z][\w-]+" if release in ALL_RELEASES else re.escape(socket.gethostname()).encode()
    process_or_path = re.compile(rb"\d{3}@" + host + rb"|/(?:home|Users|root|tmp|usr|work)/\S{1,40}")

    for file in filter(Path.is_file, release.rglob("*")):
        text = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
        payloads = [base64.b64decode(data) for data in re.findall(rb'"data":"([^"]*)"', text)]
        blobs = [bytes.fromhex(digits.decode()) for digits in re.findall(rb"X'([0-9A-F]*)'", text)]
        content = b" ".join([text, *payloads, *blobs])

        assert not process_or_path.findall(content), file.name

"""What is fuzzed. A target takes any bytes, and raises only if it has found a fault."""

import json
import zlib
from collections.abc import Callable, Sequence
from compression import zstd
from contextlib import suppress
from dataclasses import dataclass

from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from pydantic import JsonValue

from countermand.agents.batch.batch_file import read_batch
from countermand.agents.batch.lines import BatchInvalid
from countermand.agents.batch.templates import Wording
from countermand.payloads.encryption import AesGcmCipher
from countermand.saga.client.databases.statements import kind_of_statement
from countermand.saga.model.csv_escaping import without_formulas
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import masked_for_file, masked_for_log, masked_json, without_password
from countermand.saga.model.serialization import well_formed_texts
from countermand.saga.storage.envelope import EnvelopeCodec, StorageLocation, UndecodableValue, content_of


@dataclass(frozen=True)
class Target:
    """A function to fuzz.

    Attributes:
        run: Takes an input.
        seeds: Inputs to begin with.
        words: Bytes that the fuzzer inserts. It can't see into regular expressions, so list what they look for.
    """

    run: Callable[[bytes], object]
    seeds: Sequence[bytes]
    words: Sequence[bytes] = ()


def _as_value(text: str) -> JsonValue:
    try:
        return well_formed_texts(json.loads(text))
    except ValueError, RecursionError:
        return text


_MASKS: Sequence[Callable[[str], object]] = (
    masked_for_log,  # It calls masked_refusal, which calls masked.
    lambda text: masked_json(_as_value(text)),
    lambda text: masked_for_file(_as_value(text)),
    masked_for_file,
    without_password,
    without_formulas,
    as_one_line,
)

_TEXTS = (
    b"card 4242 4242 4242 4242 12/28, DE89 3704 0044 0532 0130 00, run-56e4cd570c7d47539399622721e66920",
    b"eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0.c2ln eyJ-eyJ- sk-proj-abcdefghij0123456789 tok_visa ada@example.com",
    b"-----BEGIN PRIVATE KEY-----\nMC4CAQAw\n-----END PRIVATE KEY-----",
    b"postgresql://ada:pa/ss@db:5432/x?sslmode=require&password=a   https://example.com/?sig=1;=2+5",
    b'Authorization: Digest a="b"\nCookie: a=b\ncurl -u a:b --api-key c <token>d</token> password = \\"e\\"',
    b'{"credentials": {"a": ["b", 1]}, "h": [["x-api-key", "c"]], "e": {"name": "TOKEN", "value": "d"}}',
    b"{'password': [b'a', ('b',)], 'secret': bytearray(b'c')} for ada:a@b@[::1]:80/RPC2",
    b"SG.aaaaaaaaaaaaaaaaaaaaaa.bbbb xoxb-1-2-a //registry/:_authToken=npm_a aws_key='a' cloudant_pw = 1 AKCabc",
)

_WORDS_OF_MASKS = (
    b"eyJ sk- ghp_ AKIA AIza xoxb- glpat- pypi- -----BEGIN -----END PRIVATE KEY----- :// @ bearer authorization: "
    b'cookie: password secret token credentials auth value name \\" %3D => </ -- 4242 tok_ https:// aws softlayer iam'
)


def mask(data: bytes) -> None:
    """The first byte chooses the function."""
    if data:
        _MASKS[data[0] % len(_MASKS)](data[1:].decode(errors="surrogateescape"))


_READINGS = [
    (name, encoding, prompt)
    for name in ("a.jsonl", "a.csv", "a")
    for encoding in ("utf-8", "cp1252", "utf-16")
    for prompt in (None, "Refund {order}")
]

_FILES = (
    b'{"id": "a", "text": "hello", "model": "stub", "max_attempts": 2}\n{"id": "a", "text": "other"}\n',
    b'{"text": "a small environment", "model": "stub:careless", "max_attempts": 2}\n',
    b'{"order": 1.5e3, "id": [{"\\ud800": null}]}\n[\n',
    b'id,text\na,"two\nlines"\na,4242 4242 4242 4242\n',
    b"\xef\xbb\xbfsep=;\r\nid;text;max_attempts\r\na;a small environment;2\r\n",
    b"order\tid\t\n1.2E+15\t#N/A\t\n7\tb\t\n",
    "text\nhello\n".encode("utf-16"),
)


def read_batch_file(data: bytes) -> None:
    """The first byte chooses the file's name, its encoding and the prompt."""
    if not data:
        return
    name, encoding, prompt = _READINGS[data[0] % len(_READINGS)]
    with suppress(BatchInvalid):
        # The page and the workflow get it as JSON.
        for line in read_batch(data[1:], Wording(prompt=prompt), name=name, encoding=encoding).lines:
            line.model_dump_json()


_PLACE = StorageLocation("acme", "context", ("chat-1", 3))
_KEY = AesGcmCipher([bytes(32)])
_ENVELOPES = [
    EnvelopeCodec(cipher, accept_plain, max_bytes=2**20, compress_above=64)
    for cipher, accept_plain in ((None, False), (_KEY, False), (_KEY, True))
]
_VALUES = (b"", b"two seats", b"many seats " * 20)


def open_envelope(data: bytes) -> None:
    """The first byte chooses the keys. The rest is tried as a stored value, as a forged content, and as a value."""
    if not data:
        return
    envelope = _ENVELOPES[data[0] % len(_ENVELOPES)]
    given = data[1:]
    with suppress(UndecodableValue):
        assert envelope.open(given, _PLACE) in _VALUES, "a changed value has opened"
    with suppress(UndecodableValue):
        assert content_of(envelope.rekey(given)) == content_of(given)
    with suppress(UndecodableValue):
        envelope.open(_forged(given), _PLACE)
    if len(given) <= envelope.max_bytes:
        assert envelope.open(envelope.seal(given, _PLACE), _PLACE) == given


def _forged(packed: bytes) -> bytes:
    """What anyone can write where there is no payload key. No mutation would get past the checksum to this content."""
    sealed = EnvelopeCodec().seal(b"", _PLACE)
    head = sealed.removesuffix(content_of(sealed))
    return head + AESGCM(head[-32:]).encrypt(bytes(12), packed, json.dumps(_PLACE).encode())


_STORED = (
    *(envelope.seal(value, _PLACE) for envelope in _ENVELOPES[:2] for value in _VALUES[1:]),
    b"ptwo seats",
    b"s" + zstd.compress(b"many seats " * 20),
    b"z" + zlib.compress(b"many seats " * 20),
)


_DIALECTS = ("postgresql", "mysql", "sqlite", "mssql", "oracle")
_STATEMENTS = (
    b"/* a /* b */ */ WITH c(d) AS (DELETE FROM e RETURNING *) SELECT $f$;$f$, E'\\'', \"g\" FROM h.i(%(j)s) -- k",
    b"BEGIN; # a\nEXPLAIN ANALYZE /*!50000 UPDATE */ `b` SET [c] = 'd'",
)


def judge_statement(data: bytes) -> None:
    """The first byte chooses the dialect."""
    if data:
        kind_of_statement(data[1:].decode(errors="replace"), _DIALECTS[data[0] % len(_DIALECTS)])


def _with_each_choice(choices: int, inputs: Sequence[bytes]) -> list[bytes]:
    return [bytes([choice]) + data for choice in range(choices) for data in inputs]


TARGETS = {
    "masking": Target(mask, _with_each_choice(len(_MASKS), _TEXTS), _WORDS_OF_MASKS.split()),
    "batch_file": Target(
        read_batch_file,
        _with_each_choice(len(_READINGS), _FILES),
        b'"id" "text" "model" "max_attempts" order stub: script: openai: sep= \\ud800 \\u0000 NaN 1e999'.split(),
    ),
    "envelope": Target(open_envelope, _with_each_choice(len(_ENVELOPES), _STORED)),
    "sql": Target(
        judge_statement,
        _with_each_choice(len(_DIALECTS), _STATEMENTS),
        b"/* */ /*! -- $$ $a$ E' %( )s select from begin explain analyze".split(),
    ),
}

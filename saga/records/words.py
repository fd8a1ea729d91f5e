"""The index that finds a saga by any of its words, such as an order number or an e-mail address.

People's words are easy to guess, so a plain digest would reveal them. The index has keyed digests, and its random key
is encrypted like a record.

The index is computed from the records, in the order of the audit log. So it covers those of earlier releases too, and
no saga waits for it. The janitor keeps it nearly current, and each search first adds the rest.

A version of a record that can't be decrypted is skipped. In place of its words, the index has the number of its leaf in
the audit log. By that number each later pass finds the version, and tries it again.
"""

import hmac
import re
import secrets
import unicodedata
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import Self

from pydantic import Field
from sqlalchemy import Connection, Row, delete, func, insert, select, update

from countermand.saga.audit.database import RecordRow, RecordVersionRow, WordIndexRow, WordRow
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.exception_formatting import without_detail
from countermand.saga.model.ids import short_reference
from countermand.saga.model.masking import masked, masked_json
from countermand.saga.model.serialization import leaves_in
from countermand.saga.model.types import FrozenModel
from countermand.saga.records.search import ids_in
from countermand.saga.storage.envelope import StorageLocation

KEY_LOCATION = StorageLocation("", "key of the search index", "words")

_WORD = re.compile(r"\w[\w.+-]{0,63}@[\w-]+(?:\.[\w-]+)+|[^\W_]+")
"""An e-mail address, or a run of letters and digits."""

_MAX_WORDS = 500
_LONGEST_VALUE = 1_000

_COMMON = 2_000
"""How many sagas with a word are counted, to find the rarest word of a search."""


def words_in(text: str) -> list[str]:
    """Split a text into words, without regard to case and punctuation."""
    return _WORD.findall(unicodedata.normalize("NFKC", text).casefold())


def words_of(
    saga_id: str, names: Iterable[str | None], steps: Sequence[RecordedStep], *, texts: Iterable[str | None]
) -> set[str]:
    """Return the first words of a saga: of its id and other ``names``, of its calls, and of its request and errors."""
    calls = [part for step in steps for part in (step.result, step.args)]
    values = [str(value)[:_LONGEST_VALUE] for _, value in leaves_in(masked_json([*calls])) if value is not None]
    of_calls = " ".join([saga_id, *filter(None, names), *ids_in([*calls], set()), *values])
    prose = " ".join(masked(without_detail(text)) for text in texts if text)
    return {short_reference(saga_id).replace("-", ""), *_first_words(of_calls), *_first_words(prose)}


def _first_words(text: str) -> Iterable[str]:
    # An address is also found by its parts.
    return islice(dict.fromkeys([*words_in(text), *words_in(text.replace("@", " "))]), _MAX_WORDS)


class WordKey(FrozenModel):
    """The key of the index. It also names batches, lines and erased claims, so it must never be replaced."""

    secret: str = Field(repr=False)

    @classmethod
    def new(cls) -> Self:
        """A random key."""
        return cls(secret=secrets.token_hex(32))

    def pseudonym(self, name: str) -> str:
        """Return a digest of a name that only the holder of this key can compute."""
        return hmac.digest(self.secret.encode(), f"name {name}".encode(), "sha256").hex()

    def digests(self, words: Iterable[str]) -> set[int]:
        """Return the words as the index has them, in 64 bits each."""
        secret = self.secret.encode()
        return {int.from_bytes(hmac.digest(secret, word.encode(), "sha256")[:8], signed=True) for word in words}


type UnindexedVersion = Row[int, bytes, bytes, str, str | None, str, str]
"""A version's leaf, its encrypted list item and body, and its record's tenant, user, saga and execution."""


_KEY = select(WordIndexRow.key)


def read_key(connection: Connection) -> bytes | None:
    """Read the encrypted key; None if there is no index yet."""
    return connection.scalar(_KEY)


def read_backlog(first_leaf: int, limit: int, connection: Connection) -> Sequence[UnindexedVersion]:
    """Read the versions that were skipped, from a leaf on; or if there are none, the new ones."""
    next_leaf = connection.scalar(select(WordIndexRow.next_version)) or 0
    leaf = RecordVersionRow.leaf
    location_columns = (RecordRow.tenant, RecordRow.account, RecordRow.saga, RecordRow.execution)
    versions = (
        select(leaf, RecordVersionRow.line, RecordVersionRow.body, *location_columns)
        .join(RecordRow, RecordRow.id == RecordVersionRow.record)
        .order_by(leaf)
        .limit(limit)
    )
    # These are two queries, since no index would serve one with OR.
    skipped = versions.where(leaf.in_(select(WordRow.word).where(WordRow.word.between(first_leaf, next_leaf - 1))))
    new = versions.where(leaf >= next_leaf)
    return connection.execute(skipped).all() or connection.execute(new).all()


def create(key: bytes, connection: Connection) -> None:
    """Create an empty index, unless there is one."""
    if read_key(connection) is None:
        connection.execute(insert(WordIndexRow).values(next_leaf=0, key=key))


def add(by_leaf: Mapping[int, set[int]], connection: Connection) -> None:
    """Add the digests of a backlog's versions. This can be repeated."""
    next_leaf = max(by_leaf) + 1
    connection.execute(update(WordIndexRow).where(WordIndexRow.next_version < next_leaf).values(next_version=next_leaf))
    connection.execute(delete(WordRow).where(WordRow.word.in_(by_leaf)))

    # The records are looked up again, since one may have been erased meanwhile.
    records = select(RecordVersionRow.leaf, RecordRow.id, RecordRow.started).where(
        RecordRow.id == RecordVersionRow.record, RecordVersionRow.leaf.in_(by_leaf)
    )
    found = connection.execute(records).all()
    rows = {(record, word, started) for leaf, record, started in found for word in by_leaf[leaf]}
    columns = (WordRow.record, WordRow.word, WordRow.started)
    known = connection.execute(select(*columns).where(WordRow.record.in_([row.id for row in found])))
    if new := rows.difference(map(tuple, known)):
        values = [{"record": record, "word": word, "started": started} for record, word, started in new]
        connection.execute(insert(WordRow), values)


def rarest_first(digests: Collection[int], connection: Connection) -> list[int]:
    """Sort the words of a search, so that the database starts from the fewest sagas."""

    def count(word: int) -> int:
        first = select(WordRow.record).filter_by(word=word).limit(_COMMON).subquery()
        return connection.execute(select(func.count()).select_from(first)).scalar_one()

    return sorted(digests, key=count)

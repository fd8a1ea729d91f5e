"""Reading a batch file: one request per line, all checked before the first one runs."""

import csv
import hashlib
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import lru_cache, partial
from pathlib import PurePath
from typing import Annotated, BinaryIO, cast

from pydantic import Field, StringConstraints, ValidationError, create_model
from pydantic_core import ErrorDetails

from countermand.agents.conversation.state import MAX_TEXT
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.files import uses_file
from countermand.agents.models.names import check_model_name
from countermand.agents.swarm.batch_json import InvalidJsonLine, Record, find_invalid_character, parse_object
from countermand.agents.swarm.line import Line
from countermand.agents.team.packs import BatchRecord, Models, Pack
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.masking import masked
from countermand.saga.model.types import ID_PATTERN, Frozen

MAX_LINES = 100_000
MAX_LINE_BYTES = 65_536
MAX_FILE_BYTES = 64_000_000
"""The limits of a batch. A line that is too long is refused alone, a file that is too large as a whole."""

MAX_QUOTED = 60
"""Characters of an invalid value that an error repeats."""

_LINE_END = re.compile(r"\r\n|\r|\n")
_CSV_ERRORS = {"unexpected end of data": "a quote is not closed on its line"}


class BatchInvalid(CountermandError):
    """The file is not a batch; the message says why, and how to fix it."""


class BadLine(Frozen):
    """A line that can't be run: its number, the invalid field, and the reason."""

    number: int
    field: str
    reason: str


class Batch(Frozen):
    """The content of a file: the lines that can be run, and those that can't."""

    lines: tuple[Line, ...]
    bad: tuple[BadLine, ...]


class _LineFields(Frozen):
    id: str | None = Field(default=None, pattern=ID_PATTERN)
    model: str | None = None
    max_attempts: int | None = Field(default=None, ge=1, le=100)


class _TextLine(_LineFields):
    text: Annotated[str, StringConstraints(strip_whitespace=True, min_length=1, max_length=MAX_TEXT)]

    def as_text(self) -> str:
        return self.text


class _RecordLine(_LineFields, BatchRecord):
    """A line that gives its request in the fields of the pack's record."""


def _record_line(record: type[BatchRecord]) -> type[_RecordLine]:
    # pydantic types the result as its last base.
    return cast("type[_RecordLine]", create_model(f"{record.__name__}Line", __base__=(_RecordLine, record)))


def read_batch(source: BinaryIO, pack: Pack, *, name: str) -> Batch:
    """Read and check a whole file: JSONL or CSV, by its name's extension, or else by its first character.

    Raises:
        BatchInvalid: The file is empty, binary, too large, or has no lines; or its CSV header is wrong.
    """
    raw = source.read(MAX_FILE_BYTES + 1)
    if len(raw) > MAX_FILE_BYTES:
        raise BatchInvalid(f"{name}: larger than {MAX_FILE_BYTES:,} bytes: split it into several batches")
    if (nul := raw.find(0)) >= 0:
        number = len(_LINE_END.findall(raw[:nul].decode("latin-1"))) + 1
        raise BatchInvalid(f"{name}:{number}: there is a NUL byte, so it is binary or UTF-16: save it as UTF-8 text")
    # Bytes that are not UTF-8 become surrogates, so that one broken line does not hide the others.
    text = raw.decode("utf-8-sig", "surrogateescape")
    parser = _Parser(pack)
    lines = ((number, line) for number, line in enumerate(_LINE_END.split(text), start=1) if line.strip())
    if _is_csv(name, text):
        parser.parse_csv(lines, name)
    else:
        parser.parse_jsonl(lines, name)
    return parser.batch(name)


def _is_csv(name: str, text: str) -> bool:
    suffix = PurePath(name).suffix.lower()
    if suffix in {".jsonl", ".ndjson", ".json"}:
        return False
    return suffix == ".csv" or not text.lstrip().startswith(("{", "["))


class _Parser:
    """Collects the valid and the invalid lines of a file."""

    def __init__(self, pack: Pack) -> None:
        self._record_line = _record_line(pack.batch_record) if pack.batch_record else _TextLine
        self._fields = tuple(dict.fromkeys(("id", "text", *self._record_line.model_fields)))
        self._check_model = lru_cache(maxsize=256)(partial(_check_model, models=pack.models))
        self._lines: list[Line] = []
        self._without_id: set[int] = set()
        self._occurrences: Counter[str] = Counter()
        self._bad: list[BadLine] = []

    def batch(self, name: str) -> Batch:
        if not self._lines and not self._bad:
            raise BatchInvalid(f"{name}: the file is empty: write one request per line")
        lines = self._distinct()
        if len(lines) > MAX_LINES:
            raise BatchInvalid(f"{name}: it has {len(lines):,} lines, but the limit is {MAX_LINES:,}: split it")
        return Batch(lines=tuple(lines), bad=tuple(sorted(self._bad, key=lambda bad: bad.number)))

    def parse_jsonl(self, lines: Iterable[tuple[int, str]], name: str) -> None:
        for index, (number, line) in enumerate(self._decoded(lines)):
            if index == 0 and line.strip() in {"[", "{"}:
                raise BatchInvalid(
                    f"{name}:{number}: the JSON spans several lines: write one object per line "
                    "(jq -c '.[]' converts an array)"
                )
            try:
                self._parse_line(number, parse_object(line), strict=True)
            except InvalidJsonLine as error:
                self._refuse(number, "line", str(error))

    def parse_csv(self, lines: Iterable[tuple[int, str]], name: str) -> None:
        header: list[str] | None = None
        for number, line in self._decoded(lines):
            try:
                # Each line is parsed alone: a quote that is never closed must not consume the lines after it.
                (row,) = csv.reader([line], strict=True)
            except csv.Error as error:
                self._refuse(number, "line", f"not CSV: {_CSV_ERRORS.get(str(error), error)}")
                continue
            if header is None:
                header = _header(row, name, self._fields)
            elif len(row) != len(header):
                self._refuse(number, "line", f"it has {len(row)} cells, but the header has {len(header)}")
            elif any(cell.strip() for cell in row):
                record: Record = {key: cell for key, cell in zip(header, row, strict=True) if cell}
                self._parse_line(number, record, strict=False)

    def _decoded(self, lines: Iterable[tuple[int, str]]) -> Iterator[tuple[int, str]]:
        """The lines that are valid UTF-8 and not too long, with their numbers."""
        for number, line in lines:
            try:
                size = len(line.encode())
            except UnicodeEncodeError as error:
                byte = ord(line[error.start]) - 0xDC00
                self._refuse(
                    number,
                    "line",
                    f"not UTF-8: byte 0x{byte:02x} at character {error.start + 1}: save the file as UTF-8",
                )
                continue
            if size > MAX_LINE_BYTES:
                self._refuse(number, "line", f"it has {size:,} bytes, but the limit is {MAX_LINE_BYTES:,}")
                continue
            yield number, line

    def _parse_line(self, number: int, record: Record, *, strict: bool) -> None:
        if not self._has_valid_text(number, record):
            return
        line_type = _TextLine if "text" in record else self._record_line
        try:
            fields = line_type.model_validate(record, strict=strict)
            if fields.model:
                self._check_model(fields.model)
        except ValidationError as error:
            for problem in error.errors():
                self._refuse(number, ".".join(map(str, problem["loc"])), _explain(problem, record, self._fields))
            return
        except ModelUnavailable as error:
            self._refuse(number, "model", str(error))
            return
        # Masked before the id is made from it: the digest of a card number is as sensitive as the number.
        text = masked(fields.as_text())
        if fields.id is None:
            self._without_id.add(number)
            self._occurrences[text] += 1
        self._lines.append(
            Line(
                number=number,
                id=fields.id or _id_of(text, self._occurrences[text]),
                text=text,
                model=fields.model,
                max_attempts=fields.max_attempts,
            )
        )

    def _has_valid_text(self, number: int, record: Record) -> bool:
        """Refuse a line with invalid characters in its names or values; an invalid name is not shown."""
        for field, value in record.items():
            if why := find_invalid_character(field):
                self._refuse(number, "line", f"in a field's name, {why}")
                return False
            if isinstance(value, str) and (why := find_invalid_character(value)):
                self._refuse(number, field, why)
                return False
        return True

    def _refuse(self, number: int, field: str, reason: str) -> None:
        self._bad.append(BadLine(number=number, field=field[:80], reason=" ".join(reason.split())[:300]))

    def _distinct(self) -> list[Line]:
        """One line per id. If lines with the same id differ, it is unclear which is intended, so none is run."""
        by_id: dict[str, list[Line]] = {}
        for line in self._lines:
            by_id.setdefault(line.id, []).append(line)
        distinct: list[Line] = []
        for same in by_id.values():
            numbers = {line.number for line in same}
            without_id = bool(numbers & self._without_id)
            if len(same) == 1 or (len({line.content for line in same}) == 1 and not without_id):
                distinct.append(same[0])
                continue
            for line in same:
                others = ", ".join(str(number) for number in sorted(numbers - {line.number}))
                problem = "one of them gives no id" if without_id else "their contents differ"
                self._refuse(line.number, "id", f"line {others} has the same id, {line.id!r}, but {problem}")
        return distinct


def _id_of(text: str, occurrence: int) -> str:
    text_id = f"text-{hashlib.sha256(text.encode()).hexdigest()[:16]}"
    return text_id if occurrence == 1 else f"{text_id}.{occurrence}"


def _header(row: list[str], name: str, fields: tuple[str, ...]) -> list[str]:
    header = [cell.strip().lower() for cell in row]
    for cell in header:
        if cell not in fields:
            hint = ", separated by commas" if re.search(r"[;\t]", cell) else ""
            raise BatchInvalid(f"{name}: unknown field {cell[:80]!r} in the header: use {', '.join(fields)}{hint}")
        if header.count(cell) > 1:
            raise BatchInvalid(f"{name}: the header has the field {cell!r} twice")
    return header


def _explain(error: ErrorDetails, record: Record, fields: tuple[str, ...]) -> str:
    if error["type"] == "extra_forbidden":
        return "not allowed together with text" if "text" in record else f"unknown field: use {', '.join(fields)}"
    if error["type"] == "missing":
        return "missing: give this field, or the whole request as text"
    value = f", not {json.dumps(error['input'])}"
    if error["type"] == "string_pattern_mismatch" and error.get("ctx", {}).get("pattern") == ID_PATTERN:
        return f"use 1 to 64 letters, digits, dots, underscores or dashes{value}"
    return error["msg"].rstrip(".") + (value if len(value) <= MAX_QUOTED else "")


def _check_model(name: str, models: Models) -> None:
    if uses_file(name):
        raise ModelUnavailable(f"{name.partition(':')[0]} models use files: name them with --model, not in a batch")
    check_model_name(name, models)

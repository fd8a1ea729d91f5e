"""Reading a batch file: one request per line or row, all checked before the first one runs."""

import codecs
import csv
import hashlib
import json
import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache, partial
from pathlib import PurePath
from typing import Annotated, BinaryIO, NoReturn, cast

from pydantic import Field, StringConstraints, ValidationError, create_model
from pydantic_core import ErrorDetails

from countermand.agents.conversation.state import MAX_TEXT
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.files import uses_file
from countermand.agents.models.names import check_model_name
from countermand.agents.packs import BatchRecord, Models, Pack
from countermand.agents.swarm.lines import Line
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.masking import masked
from countermand.saga.model.types import ID_PATTERN, Frozen

Record = dict[str, object]

_INVALID = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff\ufeff\ufffe\uffff]")
"""Control characters except tab and line ends, line separators, lone surrogates, and byte order marks."""

_MAX_DIGITS = 18
"""The most digits of an integer, with its sign; all valid values are much smaller."""

MAX_LINES = 100_000
MAX_LINE_BYTES = 65_536
MAX_FILE_BYTES = 64_000_000
"""The limits of a batch. A line that is too long is refused alone, a file that is too large as a whole."""

MAX_QUOTED = 60
"""Characters of an invalid value that an error repeats."""

_MAX_LISTED = 10
"""Lines with the same id that an error names."""

_LINE_END = re.compile(r"\r\n|\r|\n")
_RECODE = "save it as UTF-8 text, or pass --encoding"
_DELIMITERS = ",;\t"
_PLACEHOLDER = re.compile(r"\{([^{}]+)\}")
_FIRST_ROW = re.compile(r'(?: *[\r\n])*+((?:"[^"]*"|[^"\r\n])*+)')
_DECLARED_DELIMITER = re.compile(r'"?sep=([^"\r\n])"?(?=[\r\n])')
_LOST_VALUE = re.compile(r"#(N/A|REF!|VALUE!|DIV/0!|NAME\?|NUM!|NULL!)|\d([.,]\d+)?E\+\d\d")
"""What a spreadsheet exports for a formula that has failed, and for a long number whose digits it has dropped."""

_MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32",  # It begins like the next.
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


# Strict parsing of a JSONL line: one flat object, no duplicate fields, and no characters that databases reject.


class InvalidJsonLine(ValueError):
    """The line is not a valid JSON object; the message says why, and how to fix it."""


def parse_object(line: str) -> Record:
    """Parse a line.

    Raises:
        InvalidJsonLine: The line is not one flat JSON object.
    """
    if line.startswith("\ufeff"):
        raise InvalidJsonLine("there is a byte order mark within the file, as after joining files: remove it")
    try:
        value = cast(
            "object",
            json.loads(
                line,
                object_pairs_hook=_unique_fields,
                parse_constant=_reject_constant,
                parse_float=_parse_float,
                parse_int=_parse_int,
            ),
        )
    except json.JSONDecodeError as error:
        where = f"not JSON: {error.msg}, at character {error.colno}"
        hint = ": a line holds one object and nothing else" if error.msg == "Extra data" else ""
        raise InvalidJsonLine(where + hint) from error
    except RecursionError as error:
        raise InvalidJsonLine("nested too deeply: a line is one flat object") from error
    if not isinstance(value, dict):
        raise InvalidJsonLine("not a JSON object like {...}")
    return cast("Record", value)


def find_invalid_character(text: str) -> str | None:
    """Return an error message about the first invalid character of a text; None if all are valid."""
    match = _INVALID.search(text)
    if match is None:
        return None
    return f"the character U+{ord(match[0]):04X} at position {match.start() + 1} is not allowed: remove it"


def _unique_fields(pairs: Iterable[tuple[str, object]]) -> Record:
    record: Record = {}
    for key, value in pairs:
        if key in record:
            raise InvalidJsonLine(f"{key[:80]!r} appears twice: give it once")
        record[key] = value
    return record


def _reject_constant(constant: str) -> NoReturn:
    raise InvalidJsonLine(f"not JSON: {constant} is not a number")


def _parse_float(digits: str) -> float:
    number = float(digits)
    if math.isinf(number):
        raise InvalidJsonLine(f"{digits[:40]} is too large")
    return number


def _parse_int(digits: str) -> int:
    if len(digits) > _MAX_DIGITS:
        raise InvalidJsonLine(f"a number of {len(digits):,} digits is too large")
    return int(digits)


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


def read_batch(source: BinaryIO, pack: Pack, *, name: str, encoding: str = "utf-8", prompt: str | None = None) -> Batch:
    """Read and check a whole file: JSONL or CSV, by its name's extension, or else by its first character.

    Args:
        source: The file.
        pack: Has the models that a line may name, and perhaps a record with the fields of a line.
        name: The file's name.
        encoding: Its encoding, unless it begins with a byte order mark.
        prompt: A template for each request, as in ``Refund order {order_id}``. Only the ``id`` field stays special.

    Raises:
        BatchInvalid: The file is empty, binary, too large, or has no lines; or its CSV rows are unclear.
    """
    raw = source.read(MAX_FILE_BYTES + 1)
    if len(raw) > MAX_FILE_BYTES:
        raise BatchInvalid(f"{name}: larger than {MAX_FILE_BYTES:,} bytes: split it into several batches")
    if prompt is not None and not _PLACEHOLDER.search(prompt):
        raise BatchInvalid(f"{name}: the prompt would be the same for all lines: name a field, as in {{order_id}}")
    if prompt is not None and re.search("[{}]", _PLACEHOLDER.sub("", prompt)):
        raise BatchInvalid(f"{name}: a brace in the prompt is out of place: write each field as in {{order_id}}")
    encoding = next((marked for mark, marked in _MARKS.items() if raw.startswith(mark)), encoding)
    try:
        # Bytes that can't be decoded become surrogates, so that one broken line does not hide the others.
        text = raw.decode(encoding, "surrogateescape").removeprefix("\ufeff")
    except (LookupError, UnicodeError) as error:
        raise BatchInvalid(f"{name}: it can't be read as {encoding!r}: {error}") from None
    if (nul := text.find("\0")) >= 0:
        number = len(_LINE_END.findall(text[:nul])) + 1
        raise BatchInvalid(f"{name}:{number}: there is a NUL byte, so it is binary or UTF-16: {_RECODE}")
    parser = _Parser(pack, prompt, name)
    if _is_csv(name, text):
        parser.parse_csv(text)
    else:
        parser.parse_jsonl(_LINE_END.split(text))
    return parser.batch()


def _is_csv(name: str, text: str) -> bool:
    suffix = PurePath(name).suffix.lower()
    if suffix in {".jsonl", ".ndjson", ".json"}:
        return False
    return suffix in {".csv", ".tsv"} or not text.lstrip().startswith(("{", "["))


class _Parser:
    """Collects the valid and the invalid lines of a file."""

    def __init__(self, pack: Pack, prompt: str | None, name: str) -> None:
        self._name = name
        self._prompt = prompt
        self._in_prompt = [_field_name(field) for field in _PLACEHOLDER.findall(prompt or "")]
        self._record_line = _record_line(pack.batch_record) if pack.batch_record else _TextLine
        self._fields = tuple(dict.fromkeys(("id", "text", *self._record_line.model_fields)))
        self._check_model = lru_cache(maxsize=256)(partial(_check_model, models=pack.models))
        self._lines: list[Line] = []
        self._without_id: set[int] = set()
        self._occurrences: Counter[str] = Counter()
        self._bad: list[BadLine] = []

    def batch(self) -> Batch:
        if not self._lines and not self._bad:
            raise BatchInvalid(f"{self._name}: the file is empty: write one request per line")
        lines = self._distinct()
        if len(lines) > MAX_LINES:
            raise BatchInvalid(f"{self._name}: it has {len(lines):,} lines, but the limit is {MAX_LINES:,}: split it")
        return Batch(lines=tuple(lines), bad=tuple(sorted(self._bad, key=lambda bad: bad.number)))

    def parse_jsonl(self, lines: Sequence[str]) -> None:
        filled = ((number, line) for number, line in enumerate(lines, start=1) if line.strip())
        for index, (number, line) in enumerate(each for each in filled if self._is_readable(*each)):
            if index == 0 and line.strip() in {"[", "{"}:
                raise BatchInvalid(
                    f"{self._name}:{number}: the JSON spans several lines: write one object per line "
                    "(jq -c '.[]' converts an array)"
                )
            try:
                self._parse_line(number, parse_object(line), strict=True)
            except InvalidJsonLine as error:
                self._refuse(number, "line", str(error))

    def parse_csv(self, text: str) -> None:
        rows = _rows(text, self._name)
        if (first := next(rows, None)) is None:
            return
        header = self._header(first[1], f"{self._name}:{first[0]}")
        used = {"id", *self._in_prompt} if self._prompt else {*header}
        for number, row in rows:
            if len(row) < len(header):
                raise BatchInvalid(
                    f"{self._name}:{number}: the row has {len(row)} of {len(header)} cells, so it may be the rest of "
                    "the one above: add its empty cells, or quote the cell that has a line break"
                )
            if not self._is_readable(number, ",".join(row)):
                continue
            record = {key: cell for key, cell in zip(header, row, strict=False) if key in used and key and cell}
            if len(row) > len(header):
                self._refuse(number, "line", f"it has {len(row)} cells, but the header has {len(header)}")
            elif any(cell.strip() and not key for key, cell in zip(header, row, strict=True)):
                self._refuse(number, "line", "it has a value in a column without a name")
            elif [*map(_field_name, row)] == header:
                self._refuse(number, "line", "it repeats the header, as after joining files: remove it")
            elif lost := next((key for key, cell in record.items() if _LOST_VALUE.fullmatch(cell.strip())), None):
                self._refuse(number, lost, f"the spreadsheet has lost this value, and written {record[lost]}")
            else:
                self._parse_line(number, {**record}, strict=False)

    def _header(self, row: list[str], place: str) -> list[str]:
        """Validate the header row and return its column names. Empty names are allowed: spreadsheets export them."""
        header = [*map(_field_name, row)]
        for field in self._in_prompt:
            if field not in header:
                raise BatchInvalid(f"{place}: the header has no column {field!r}: it is {', '.join(header)[:200]!r}")
        for cell, count in Counter(filter(None, header)).items():
            if not self._prompt and cell not in self._fields:
                raise BatchInvalid(
                    f"{place}: unknown field {cell[:80]!r} in the header: use {', '.join(self._fields)}, "
                    "or 'countermand swarm run --prompt'"
                )
            if count > 1:
                raise BatchInvalid(f"{place}: the header has the field {cell[:80]!r} twice")
        return header

    def _is_readable(self, number: int, line: str) -> bool:
        """Return whether a line was decoded and is within the size limit. If not, record it as a bad line."""
        try:
            size = len(line.encode())
        except UnicodeEncodeError as error:
            byte = ord(line[error.start]) - 0xDC00
            self._refuse(number, "line", f"byte 0x{byte:02x} at character {error.start + 1} is no text: {_RECODE}")
            return False
        if size > MAX_LINE_BYTES:
            self._refuse(number, "line", f"it has {size:,} bytes, but the limit is {MAX_LINE_BYTES:,}")
        return size <= MAX_LINE_BYTES

    def _with_prompt(self, number: int, record: Record, prompt: str) -> Record | None:
        """Fill the prompt from a record. If a value is missing or ambiguous, record a bad line and return None."""
        values = {_field_name(field): value for field, value in record.items()}
        if len(values) < len(record):
            self._refuse(number, "line", "the names of two fields differ only in case or spaces: rename one")
            return None
        for field in self._in_prompt:
            value = values.get(field)
            if isinstance(value, dict | list | None) or not str(value).strip():
                self._refuse(number, field, "the prompt needs a single value for this field")
                return None
        text = _PLACEHOLDER.sub(lambda field: str(values[_field_name(field[1])]).strip(), prompt)
        return {"text": text, **({"id": str(values["id"])} if values.get("id") is not None else {})}

    def _parse_line(self, number: int, given: Record, *, strict: bool) -> None:
        record = self._with_prompt(number, given, self._prompt) if self._prompt else given
        if record is None or not self._has_valid_text(number, record):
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
        """Return whether a record's names and values have only valid characters. If not, record a bad line."""
        for field, value in record.items():
            if why := find_invalid_character(field):
                self._refuse(number, "line", f"in a field's name, {why}")
                return False
            if isinstance(value, str) and (why := find_invalid_character(value)):
                self._refuse(number, field, why)
                return False
        return True

    def _refuse(self, number: int, field: str, reason: str) -> None:
        if len(self._bad) == MAX_LINES:
            # A file of short, invalid lines would need a thousand times its size in memory.
            first = self._bad[0]
            raise BatchInvalid(
                f"{self._name}: it has over {MAX_LINES:,} errors: correct line {first.number} first ({first.reason})"
            )
        shown = masked(" ".join(reason.split()))
        self._bad.append(BadLine(number=number, field=field[:80], reason=shown[:300]))

    def _distinct(self) -> list[Line]:
        """Return one line per id. Lines that share an id but differ are all refused, since the intent is unclear."""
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
            problem = "one of them gives no id" if without_id else "their contents differ"
            for line in same:
                others = ", ".join(str(other.number) for other in same[:_MAX_LISTED] if other is not line)
                more = " and more" if len(same) > _MAX_LISTED else ""
                self._refuse(line.number, "id", f"line {others}{more} has the same id, {line.id!r}, but {problem}")
        return distinct


def _id_of(text: str, occurrence: int) -> str:
    text_id = f"text-{hashlib.sha256(text.encode()).hexdigest()[:16]}"
    return text_id if occurrence == 1 else f"{text_id}.{occurrence}"


def _field_name(text: str) -> str:
    return " ".join(text.split()).lower()


def _rows(text: str, name: str) -> Iterator[tuple[int, list[str]]]:
    """The rows of a CSV file (RFC 4180) that are not blank, each with the number of its first line.

    Raises:
        BatchInvalid: A quote is out of place. Nobody can tell then which of the later lines are requests.
    """
    declared = _DECLARED_DELIMITER.match(text)
    delimiter = declared[1] if declared else _delimiter_of(text, name)
    lines, read = _LINE_END.split(text[declared.end() :] if declared else text), 0
    reader = csv.reader((f"{line}\n" for line in lines), delimiter=delimiter, strict=True)
    try:
        for row in reader:
            number, source, read = read + 1, "".join(lines[read : reader.line_num]), reader.line_num
            if source.count('"') % 2:
                raise BatchInvalid(
                    f"{name}:{number}: a quote is within a cell: put the whole cell in quotes, and write each quote "
                    "inside it twice"
                )
            if any(cell.strip() for cell in row):
                yield number, row
    except csv.Error as error:
        raise BatchInvalid(f"{name}:{read + 1}: not CSV ({error}): check the quotes of this row") from None


def _delimiter_of(text: str, name: str) -> str:
    """The one character that divides the header; a comma if it has a single column."""
    header = _FIRST_ROW.match(text)
    unquoted = "".join(header[1].split('"')[::2]) if header else ""
    first, *others = [delimiter for delimiter in _DELIMITERS if delimiter in unquoted] or [","]
    if others:
        raise BatchInvalid(f"{name}: the header has both {first!r} and {others[0]!r}: rename or quote that column")
    return first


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

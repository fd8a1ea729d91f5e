"""Reads a batch file: one request per line or row, all checked before the first one runs.

Every line will have real effects, and such files often come from a spreadsheet or were joined by hand. So the reader
never guesses. An error in one line yields an ``InvalidBatchLine``, and parsing continues to report the rest::

    id,text
    a1,Refund order 17      a ``BatchLine``
    a2,#REF!                an ``InvalidBatchLine``: the spreadsheet lost this value

A problem that makes the other lines unclear too, such as a stray quote, raises ``BatchInvalid``.

A line gives its request as ``text``, or in any fields, from which the user's prompt (``Refund order {order_id}``)
makes the text.
"""

import codecs
import csv
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Context, Decimal
from functools import lru_cache
from pathlib import PurePath
from typing import Annotated, BinaryIO, NoReturn, Self, cast

from pydantic import Field, JsonValue, StringConstraints, ValidationError
from pydantic_core import ErrorDetails

from countermand.agents.batch.lines import BatchLine, default_id
from countermand.agents.chat.runtime_context import context_for, settable_fields, with_line_values
from countermand.agents.chat.served_graph import RESERVED_KEY, ServedGraph
from countermand.agents.chat.session_state import MAX_TEXT
from countermand.agents.models.allowed_files import uses_file
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.names import check_model_name
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import masked
from countermand.saga.model.types import ID_PATTERN, FrozenModel, Principal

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
"""The most characters of an invalid value that an error repeats."""

_MAX_LISTED = 10
"""The most lines with the same id that an error names."""

_LINE_END = re.compile(r"\r\n|\r|\n")
_RECODE = "save it as UTF-8 text, or pass --encoding"
_DELIMITERS = ",;\t"
_PLACEHOLDER = re.compile(r"\{([^{}]+)\}")
_FIRST_ROW = re.compile(r'(?: *[\r\n])*+((?:"[^"]*"|[^"\r\n])*+)')
"""Skips blank lines, and captures a CSV file's first row. Line ends within quotes don't end it."""

_DECLARED_DELIMITER = re.compile(r'"?sep=([^"\r\n])"?(?=[\r\n])')
"""Excel's convention of a first line such as ``sep=;``."""

_LOST_VALUE = re.compile(r"#(N/A|REF!|VALUE!|DIV/0!|NAME\?|NUM!|NULL!)|\d([.,]\d+)?E\+\d\d")
"""What a spreadsheet exports for a formula that has failed, and for a long number whose digits it has dropped."""

_ENCODING_BY_BOM = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32",  # This has to be tried before UTF-16, whose mark it begins with.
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
        value: object = json.loads(
            line,
            object_pairs_hook=_unique_fields,
            parse_constant=_reject_constant,
            parse_float=_parse_float,
            parse_int=_parse_int,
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
    # Without traps, an absurd exponent gives NaN instead of an error.
    written = Decimal(digits, Context(traps=[]))
    # Programs write a float with its fewest digits, or with 17. Any other number would change, such as a long id.
    if written not in {Decimal(repr(number)), Decimal(f"{number:.17g}")}:
        raise InvalidJsonLine(f"{digits[:40]} would become {number}: write it as text")
    return number


def _parse_int(digits: str) -> int:
    if len(digits) > _MAX_DIGITS:
        raise InvalidJsonLine(f"a number of {len(digits):,} digits is too large")
    return int(digits)


class BatchInvalid(CountermandError):
    """The file is not a batch; the message says why, and how to fix it."""


class InvalidBatchLine(FrozenModel):
    """A line that can't be run: its number, the invalid field, and the reason."""

    number: int
    field: str
    reason: str


class ParsedBatchFile(FrozenModel):
    """The content of a file: the lines that can be run, and those that can't.

    ``first_values`` has the fields that the prompt names, with their values in the first line.
    """

    lines: tuple[BatchLine, ...]
    bad: tuple[InvalidBatchLine, ...]
    first_values: Mapping[str, str] = Field(default_factory=dict[str, str])

    def with_valid_contexts(self, graph: ServedGraph, principal: Principal) -> Self:
        """Return a copy in which the lines whose context does not fit the graph's schema count as bad."""
        lines: list[BatchLine] = []
        bad = [*self.bad]
        schema = graph.context_schema
        for line in self.lines:
            try:
                with_line_values(schema, context_for(schema, line.principal_in(principal)), line.context)
            except (TypeError, ValueError) as error:
                bad.append(InvalidBatchLine(number=line.number, field="context", reason=as_one_line(error)[:300]))
            else:
                lines.append(line)
        bad.sort(key=lambda line: line.number)
        return self.model_copy(update={"lines": tuple(lines), "bad": tuple(bad)})


class _LineFields(FrozenModel):
    """The fields that a line may have if there is no prompt."""

    id: str | None = Field(default=None, pattern=ID_PATTERN)
    text: Annotated[str, StringConstraints(strip_whitespace=True, min_length=1, max_length=MAX_TEXT)]
    model: str | None = None
    max_attempts: int | None = Field(default=None, ge=1, le=100)


_FIELDS = tuple(_LineFields.model_fields)
_USE_KNOWN_FIELDS = f"use {', '.join(_FIELDS)}, or 'countermand batch run --prompt'"


class LineTemplates(FrozenModel):
    """How each line gets its user and its configuration. A template names fields of the line, as in ``{customer}``.

    A file can't choose these by itself, because it may come from anyone.

    Attributes:
        user: The template for the user of the line's principal.
        configurable: Templates for the values of ``config["configurable"]``, by their keys.
        context: Templates for the fields of the graph's runtime context, by their names.
    """

    user: str | None = None
    configurable: Mapping[str, str] = Field(default_factory=dict[str, str])
    context: Mapping[str, str] = Field(default_factory=dict[str, str])

    @property
    def templates(self) -> list[str]:
        """All of them."""
        return [*([] if self.user is None else [self.user]), *self.configurable.values(), *self.context.values()]

    def check_for(self, graph: ServedGraph) -> None:
        """Raise ``BatchInvalid`` unless the lines of a graph can have these values."""
        if self.user is not None and graph.policy.four_eyes:
            raise BatchInvalid(
                "lines can't have users of their own under four_eyes, which has to know who has started the batch"
            )
        for key in self.configurable:
            if RESERVED_KEY.fullmatch(key):
                raise BatchInvalid(f"the configurable key {key!r} belongs to LangGraph or Countermand: use another")
        settable = settable_fields(graph.context_schema)
        for field in self.context:
            if field not in settable:
                known = ", ".join(settable) or "none"
                raise BatchInvalid(f"a line can't set {field!r} in the context of {graph.name}; it can set: {known}")


_NO_TEMPLATES = LineTemplates()


class Wording(FrozenModel):
    """How the rows of a file became requests: the arguments of ``read_batch`` of the same names."""

    prompt: str | None = None
    templates: LineTemplates = _NO_TEMPLATES


def distinct(wordings: Iterable[Wording]) -> tuple[Wording, ...]:
    """Each of these wordings once, at its first place."""
    return (*{wording.model_dump_json(): wording for wording in wordings}.values(),)


def read_batch(
    source: BinaryIO,
    *,
    name: str,
    encoding: str = "utf-8",
    prompt: str | None = None,
    templates: LineTemplates = _NO_TEMPLATES,
) -> ParsedBatchFile:
    """Read and check a whole file: JSONL or CSV, by its name's extension, or else by its first character.

    Args:
        source: The file.
        name: The file's name.
        encoding: Its encoding, unless it begins with a byte order mark.
        prompt: A template for each request, as in ``Refund order {order_id}``. Only the ``id`` field stays special.
        templates: Derive each line's user and configuration from its fields.

    Raises:
        BatchInvalid: The file is empty, binary, too large, or has no lines; or its CSV rows are unclear.
    """
    raw = source.read(MAX_FILE_BYTES + 1)
    if len(raw) > MAX_FILE_BYTES:
        raise BatchInvalid(f"{name}: larger than {MAX_FILE_BYTES:,} bytes: split it into several batches")
    if prompt is not None:
        _check_prompt(prompt, name)
    for template in templates.templates:
        _check_braces(template, f"the template {template!r}", name)
    text = _decode(raw, encoding, name)

    parser = _BatchFileParser(prompt, templates, name)
    if _is_csv(name, text):
        parser.parse_csv(text)
    else:
        parser.parse_jsonl(_LINE_END.split(text))
    return parser.batch()


def _check_prompt(prompt: str, name: str) -> None:
    if not _PLACEHOLDER.search(prompt):
        raise BatchInvalid(f"{name}: the prompt would be the same for all lines: name a field, as in {{order_id}}")
    _check_braces(prompt, "the prompt", name)


def _check_braces(template: str, shown: str, name: str) -> None:
    without_placeholders = _PLACEHOLDER.sub("", template)
    if "{" in without_placeholders or "}" in without_placeholders:
        raise BatchInvalid(f"{name}: a brace in {shown} is out of place: write each field as in {{order_id}}")


def _decode(raw: bytes, encoding: str, name: str) -> str:
    """Decode a file, by its byte order mark if it has one. Raises ``BatchInvalid`` if the file is not text."""
    for bom, bom_encoding in _ENCODING_BY_BOM.items():
        if raw.startswith(bom):
            encoding = bom_encoding
            break

    try:
        # Bytes that can't be decoded become surrogates, so that one broken line does not hide the others.
        text = raw.decode(encoding, "surrogateescape").removeprefix("\ufeff")
    except (LookupError, UnicodeError) as error:
        raise BatchInvalid(f"{name}: it can't be read as {encoding!r}: {error}") from None

    if "\0" in text:
        before_nul = text.partition("\0")[0]
        number = len(_LINE_END.findall(before_nul)) + 1
        raise BatchInvalid(f"{name}:{number}: there is a NUL byte, so it is binary or UTF-16: {_RECODE}")
    return text


def _is_csv(name: str, text: str) -> bool:
    """Decide by the file's extension, or by its first character if the name tells nothing, as for standard input."""
    suffix = PurePath(name).suffix.lower()
    if suffix in {".jsonl", ".ndjson", ".json"}:
        return False
    return suffix in {".csv", ".tsv"} or not text.lstrip().startswith(("{", "["))


class _BatchFileParser:
    """Collects the valid and the invalid lines of a file."""

    def __init__(self, prompt: str | None, templates: LineTemplates, name: str) -> None:
        self._name = name
        self._prompt = prompt
        self._templates = templates
        self._in_prompt = _PLACEHOLDER.findall(prompt or "")
        # The fields that the prompt or another template names.
        placeholders = [*self._in_prompt, *_PLACEHOLDER.findall("\n".join(templates.templates))]
        self._in_templates = [_field_name(field) for field in placeholders]
        # The check may read a script, and thousands of lines may name the same model.
        self._check_model = lru_cache(maxsize=256)(_check_model)
        self._lines: list[BatchLine] = []
        self._bad: list[InvalidBatchLine] = []
        # The numbers of the lines that give no id, and how often each request has occurred among them.
        self._without_id: set[int] = set()
        self._occurrences: Counter[str] = Counter()
        self._first_values: dict[str, str] = {}

    def batch(self) -> ParsedBatchFile:
        if not self._lines and not self._bad:
            raise BatchInvalid(f"{self._name}: the file is empty: write one request per line")
        lines = self._distinct()
        if len(lines) > MAX_LINES:
            raise BatchInvalid(f"{self._name}: it has {len(lines):,} lines, but the limit is {MAX_LINES:,}: split it")
        bad = sorted(self._bad, key=lambda bad: bad.number)
        return ParsedBatchFile(lines=tuple(lines), bad=tuple(bad), first_values=self._first_values)

    def parse_jsonl(self, lines: Sequence[str]) -> None:
        is_first = True
        for number, line in enumerate(lines, start=1):
            if not line.strip() or not self._is_readable(number, line):
                continue
            # A pretty-printed file begins with a lone bracket. It gets one error, and not one for each of its lines.
            if is_first and line.strip() in {"[", "{"}:
                raise BatchInvalid(
                    f"{self._name}:{number}: the JSON spans several lines: write one object per line "
                    "(jq -c '.[]' converts an array)"
                )
            is_first = False
            try:
                self._parse_line(number, parse_object(line), strict=True)
            except InvalidJsonLine as error:
                self._refuse(number, "line", str(error))

    def parse_csv(self, text: str) -> None:
        rows = _rows(text, self._name)
        first = next(rows, None)
        if first is None:
            return
        header_number, header_row = first
        header = self._header(header_row, f"{self._name}:{header_number}")

        for number, row in rows:
            if len(row) < len(header):
                raise BatchInvalid(
                    f"{self._name}:{number}: the row has {len(row)} of {len(header)} cells, so it may be the rest of "
                    "the one above: add its empty cells, or quote the cell that has a line break"
                )
            if self._is_readable(number, ",".join(row)):
                self._parse_row(number, row, header)

    def _parse_row(self, number: int, row: list[str], header: list[str]) -> None:
        """Add a CSV row as a line, or as a bad line if it shows a typical accident of spreadsheets."""
        if problem := _header_mismatch(row, header):
            self._refuse(number, "line", problem)
            return

        # With a prompt, the columns that it does not name are ignored, and so are lost values in them.
        used = {"id", *self._in_templates} if self._prompt else set(header)
        # An empty cell counts as a field that is not given, so that the field's default applies.
        cells = {column: cell for column, cell in zip(header, row, strict=True) if column and cell and column in used}
        for column, cell in cells.items():
            if _LOST_VALUE.fullmatch(cell.strip()):
                self._refuse(number, column, f"the spreadsheet has lost this value, and written {cell}")
                return
        # All cells are text, so pydantic has to convert numbers, which its strict mode would refuse.
        self._parse_line(number, {**cells}, strict=False)

    def _header(self, row: list[str], location: str) -> list[str]:
        """Validate the header row and return its column names. Empty names are allowed: spreadsheets export them."""
        header = [_field_name(cell) for cell in row]
        for field in self._in_templates:
            if field not in header:
                raise BatchInvalid(f"{location}: the header has no column {field!r}: it is {', '.join(header)[:200]!r}")
        named_columns = [cell for cell in header if cell]
        for cell, count in Counter(named_columns).items():
            if not self._prompt and cell not in {*_FIELDS, *self._in_templates}:
                raise BatchInvalid(f"{location}: unknown field {cell[:80]!r} in the header: {_USE_KNOWN_FIELDS}")
            if count > 1:
                raise BatchInvalid(f"{location}: the header has the field {cell[:80]!r} twice")
        return header

    def _is_readable(self, number: int, line: str) -> bool:
        """Return whether a line was decoded and is within the size limit. If not, record it as a bad line."""
        try:
            size = len(line.encode())
        except UnicodeEncodeError as error:
            # ``_decode`` has kept the undecodable byte as the surrogate U+DC00 plus its value.
            byte = ord(line[error.start]) - 0xDC00
            self._refuse(number, "line", f"byte 0x{byte:02x} at character {error.start + 1} is no text: {_RECODE}")
            return False
        if size > MAX_LINE_BYTES:
            self._refuse(number, "line", f"it has {size:,} bytes, but the limit is {MAX_LINE_BYTES:,}")
            return False
        return True

    def _values_for_templates(self, number: int, record: Record) -> Record | None:
        """The fields that templates name. If a value is missing or ambiguous, record a bad line and return None."""
        if not self._in_templates:
            return {}
        values = {_field_name(field): value for field, value in record.items()}
        if len(values) < len(record):
            self._refuse(number, "line", "the names of two fields differ only in case or spaces: rename one")
            return None
        for field in self._in_templates:
            value = values.get(field)
            if isinstance(value, dict | list | None) or not str(value).strip():
                self._refuse(number, field, "the prompt or a template needs a single value for this field")
                return None
        return {field: values[field] for field in self._in_templates}

    def _request_in(self, record: Record, values: Record) -> Record:
        """The fields of a line without those that only templates use. A prompt makes the field ``text``."""
        if not self._prompt:
            return {
                field: value for field, value in record.items() if field in _FIELDS or _field_name(field) not in values
            }
        request: Record = {"text": _filled(self._prompt, values)}
        for field, value in record.items():
            if _field_name(field) == "id" and value is not None:
                request["id"] = str(value)
        return request

    def _parse_line(self, number: int, given: Record, *, strict: bool) -> None:
        """Add a record as a line, or else note what is wrong with it. With ``strict``, "3" is not a number."""
        values = self._values_for_templates(number, given)
        if values is None:
            return
        record = self._request_in(given, values)
        if not self._has_valid_text(number, record) or not self._has_valid_text(number, {**values}):
            return
        fields = self._validate(number, record, strict=strict)
        if fields is not None:
            self._add_line(number, fields, values)

    def _validate(self, number: int, record: Record, *, strict: bool) -> _LineFields | None:
        """Check a record's fields and its model. If any is invalid, record a bad line and return None."""
        try:
            fields = _LineFields.model_validate(record, strict=strict)
            if fields.model:
                self._check_model(fields.model)
        except ValidationError as error:
            for problem in error.errors():
                field = ".".join(map(str, problem["loc"]))
                self._refuse(number, field, _explain(problem))
            return None
        except ModelUnavailable as error:
            self._refuse(number, "model", str(error))
            return None
        return fields

    def _add_line(self, number: int, fields: _LineFields, values: Record) -> None:
        if re.fullmatch(r"[tsm]\d+", fields.id or ""):
            # Its saga would have the id of a turn in a conversation that is named like the batch.
            self._refuse(number, "id", f"{fields.id!r} is reserved for the turns of chats: use 'line-{fields.id}'")
            return
        templates = self._templates
        user = None if templates.user is None else _filled(templates.user, values)
        if user is not None and not re.fullmatch(ID_PATTERN, user):
            self._refuse(number, "user", f"use 1 to 64 letters, digits, dots, underscores or dashes, not {user!r}")
            return
        text = fields.text
        configurable = {key: _value_of(each, values) for key, each in templates.configurable.items()}
        context = {field: _value_of(each, values) for field, each in templates.context.items()}
        for name, value in (("text", text), *configurable.items(), *context.items()):
            # An order number can look like a card number. If it were masked, a tool would act on the placeholder.
            if masked(str(value)) != str(value):
                self._refuse(
                    number, name, "it seems to have a card number or a key, which is never stored: pass a reference"
                )
                return

        request = json.dumps([text, user, configurable, context], sort_keys=True) if templates.templates else text
        if fields.id is None:
            self._without_id.add(number)
            self._occurrences[request] += 1
        if not self._lines:
            self._first_values = {field: str(values[field]).strip() for field in map(_field_name, self._in_prompt)}
        self._lines.append(
            BatchLine(
                number=number,
                id=fields.id or default_id(request, self._occurrences[request]),
                text=text,
                model=fields.model,
                max_attempts=fields.max_attempts,
                user=user,
                configurable=configurable,
                context=context,
            )
        )

    def _has_valid_text(self, number: int, record: Record) -> bool:
        """Return whether a record's names and values have only valid characters. If not, record a bad line."""
        for field, value in record.items():
            if why := find_invalid_character(field):
                self._refuse(number, "line", f"in a field's name, {why}")
                return False
            if not isinstance(value, str):
                continue
            if why := find_invalid_character(value):
                self._refuse(number, field, why)
                return False
        return True

    def _refuse(self, number: int, field: str, reason: str) -> None:
        """Record a bad line. The reason may quote the file, so it is masked, and cut to one short line."""
        if len(self._bad) == MAX_LINES:
            # A file of short, invalid lines would need a thousand times its size in memory.
            first = self._bad[0]
            raise BatchInvalid(
                f"{self._name}: it has over {MAX_LINES:,} errors: correct line {first.number} first ({first.reason})"
            )
        shown = masked(" ".join(reason.split()))
        self._bad.append(InvalidBatchLine(number=number, field=field[:80], reason=shown[:300]))

    def _distinct(self) -> list[BatchLine]:
        """Return one line per id. Lines that share an id but differ are all refused, since the intent is unclear."""
        by_id: dict[str, list[BatchLine]] = {}
        for line in self._lines:
            by_id.setdefault(line.id, []).append(line)

        distinct: list[BatchLine] = []
        for same_id in by_id.values():
            if problem := self._why_ambiguous(same_id):
                self._refuse_all(same_id, problem)
            else:
                distinct.append(same_id[0])
        return distinct

    def _why_ambiguous(self, same_id: list[BatchLine]) -> str:
        """Return why lines with one id can't be taken for copies of one request; empty if they can."""
        if len(same_id) == 1:
            return ""
        # The ids that ``default_id`` makes differ from each other, so another line has given such an id explicitly.
        if any(line.number in self._without_id for line in same_id):
            return "one of them gives no id"
        if len({line.content for line in same_id}) > 1:
            return "their contents differ"
        return ""

    def _refuse_all(self, same_id: list[BatchLine], problem: str) -> None:
        more = " and more" if len(same_id) > _MAX_LISTED else ""
        for line in same_id:
            others = ", ".join(str(other.number) for other in same_id[:_MAX_LISTED] if other is not line)
            self._refuse(line.number, "id", f"line {others}{more} has the same id, {line.id!r}, but {problem}")


def _filled(template: str, values: Record) -> str:
    return _PLACEHOLDER.sub(lambda field: str(values[_field_name(field[1])]).strip(), template)


def _value_of(template: str, values: Record) -> JsonValue:
    """Fill a template. One that is just a field keeps a JSON boolean or number, so that false stays false."""
    field = _PLACEHOLDER.fullmatch(template)
    value = values[_field_name(field[1])] if field else None
    return value if isinstance(value, int | float) else _filled(template, values)


def _header_mismatch(row: list[str], header: list[str]) -> str:
    """Return why a CSV row does not fit its header; empty if it fits."""
    if len(row) > len(header):
        return f"it has {len(row)} cells, but the header has {len(header)}"
    if any(cell.strip() and not column for column, cell in zip(header, row, strict=True)):
        return "it has a value in a column without a name"
    if [_field_name(cell) for cell in row] == header:
        return "it repeats the header, as after joining files: remove it"
    return ""


def _field_name(text: str) -> str:
    """Normalize a name, so that a header and a prompt match whatever their case and spacing."""
    return " ".join(text.split()).lower()


def _rows(text: str, name: str) -> Iterator[tuple[int, list[str]]]:
    """The rows of a CSV file (RFC 4180) that are not blank, each with the number of its first line.

    Raises:
        BatchInvalid: A quote is out of place. Nobody can tell then which of the later lines are requests.
    """
    declared = _DECLARED_DELIMITER.match(text)
    if declared:
        delimiter = declared[1]
        # The line's end stays, as a blank line, so that the rows keep their line numbers.
        text = text[declared.end() :]
    else:
        delimiter = _delimiter_of(text, name)

    lines = _LINE_END.split(text)
    reader = csv.reader((f"{line}\n" for line in lines), delimiter=delimiter, strict=True)
    lines_read = 0
    try:
        for row in reader:
            # A row with a line break in a quoted cell spans several lines.
            number = lines_read + 1
            source = "".join(lines[lines_read : reader.line_num])
            lines_read = reader.line_num
            # Python's reader accepts a lone quote in an unquoted cell.
            if source.count('"') % 2:
                raise BatchInvalid(
                    f"{name}:{number}: a quote is within a cell: put the whole cell in quotes, and write each quote "
                    "inside it twice"
                )
            if any(cell.strip() for cell in row):
                yield number, row
    except csv.Error as error:
        raise BatchInvalid(f"{name}:{lines_read + 1}: not CSV ({error}): check the quotes of this row") from None


def _delimiter_of(text: str, name: str) -> str:
    """The one character that divides the header; a comma if it has a single column."""
    header = _FIRST_ROW.match(text)
    # Splitting at the quotes gives the parts outside and inside of them in turn.
    unquoted = "".join(header[1].split('"')[::2]) if header else ""
    found = [delimiter for delimiter in _DELIMITERS if delimiter in unquoted]
    if len(found) > 1:
        raise BatchInvalid(f"{name}: the header has both {found[0]!r} and {found[1]!r}: rename or quote that column")
    return found[0] if found else ","


def _explain(error: ErrorDetails) -> str:
    """Reword one of pydantic's errors for the person who wrote the file."""
    if error["type"] == "extra_forbidden":
        return f"unknown field: {_USE_KNOWN_FIELDS}"
    if error["type"] == "missing":
        return "missing: give the request in this field"

    quoted_value = f", not {json.dumps(error['input'])}"
    if error["type"] == "string_pattern_mismatch" and error.get("ctx", {}).get("pattern") == ID_PATTERN:
        return f"use 1 to 64 letters, digits, dots, underscores or dashes{quoted_value}"
    message = error["msg"].rstrip(".")
    return message + quoted_value if len(quoted_value) <= MAX_QUOTED else message


def _check_model(name: str) -> None:
    """Check the model that a line names. A batch may come from anyone, so it must not make a worker read files."""
    if uses_file(name):
        raise ModelUnavailable(f"{name.partition(':')[0]} models use files: name them with --model, not in a batch")
    check_model_name(name)

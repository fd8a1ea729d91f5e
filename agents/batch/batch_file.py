"""Makes a line of each row of a file, and checks them all before the first one runs.

A row that is certainly unusable becomes a line with a ``problem``, which is reported and never runs::

    id,text
    a1,Refund order 17
    a2,#REF!                the spreadsheet has lost this value

Whatever leaves the user's intent unclear, such as two rows with one id, raises ``BatchInvalid``. So does a
date or an amount that can be read in two ways. The locale decides what the agent gets for it, but a line's id is made
of the cells as they are written: with another locale, it is the same line with another request, and not a new one.
"""

import json
import re
from collections import Counter
from collections.abc import Container, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Self

from pydantic import JsonValue

from countermand.agents.batch.lines import (
    MAX_LINES,
    BatchInvalid,
    BatchLine,
    InvalidBatchLine,
    account_of,
    default_id,
    field_name,
    line_id_of,
)
from countermand.agents.batch.notations import Notation
from countermand.agents.batch.result_columns import without_results
from countermand.agents.batch.row_forms import meant_rows, verbatim_sheet, written_sheet
from countermand.agents.batch.setting_errors import Remedy, SettingNeeded
from countermand.agents.batch.sheets import Row, Sheet, read_sheet
from countermand.agents.batch.templates import PLACEHOLDER, Wording
from countermand.agents.batch.workbooks import is_workbook
from countermand.agents.chat.runtime_context import context_for, with_line_values
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.session_state import MAX_TEXT
from countermand.agents.models.allowed_files import uses_file
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.names import check_model_name
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import CARD_NUMBER, SECRET, masked_json, why_never_stored
from countermand.saga.model.types import Principal

_MAX_REQUEST_BYTES = 65_536

_MAX_CELL = 32_767
"""The most characters that a spreadsheet's cell can have."""

_INVALID = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff\ufeff\ufffe\uffff]")
"""Control characters except tab and line ends, line separators, lone surrogates, and byte order marks."""

_FAILED_FORMULA = re.compile(
    r"""\#[¡¿]?[^\W\d][\w./ ]*[!?]  # in all languages, most errors look like #REF!, #¿NOMBRE? or #ДЕЛ/0!
      | \#[^\W\d]/[^\W\d] | \#(NV|YOK|HIÁNYZIK|NEDOSTUPNÝ|NENÍ_K_DISPOZICI|GETTING_DATA)  # and these like #N/A
      | (Err|Fehler|Erreur):\ ?[57]\d\d  # LibreOffice's
      | \#{3,}  # a value that does not fit its column
      | =[^=>\s].*  # a formula that was not calculated
    """,
    re.VERBOSE | re.DOTALL,
)
_LOST_DIGITS = re.compile(r"-?\d([.,]\d+)?(E\+\d\d+|e\+[1-9]\d+)")

_REMARK = re.compile(r"[.,;!?(\n][^.,;!?(\n:{}]+: *\{([^{}]+?)(?::text)?\}(?= *([.,;!?)\n]|$))")
"""A field with its own label, as in ``. Note: {note}``. If it is empty, the rest of the prompt means the same."""

_AMOUNT = re.compile(r"[A-Z]{0,3}\W*\d[\d\W]*(\w{1,3})?")


class _InvalidValue(ValueError):
    """A line can't run. The arguments are a field, and what is wrong with it."""


def _problem(number: int, field: str, reason: str) -> InvalidBatchLine:
    # The reason may quote the file.
    return InvalidBatchLine(number=number, field=field[:80], reason=_storable(as_one_line(reason))[:300])


@dataclass(frozen=True)
class BatchFile:
    """A file with a line for each row, valid or not.

    Attributes:
        name: The file's name.
        sheet: Its cells, as releases up to 0.7 have read them. Other batches recognize a row by these.
        wording: How its rows have become requests.
        lines: A line for each row.
        result_of: The batch whose result it is, if any.
        verbatim: The lines that ``sheet`` gives without a locale, by their numbers, if they differ from ``lines``.
    """

    name: str
    sheet: Sheet
    wording: Wording
    lines: Sequence[BatchLine]
    result_of: str
    verbatim: Mapping[int, BatchLine]

    @property
    def columns(self) -> tuple[str, ...]:
        """The header, as it is stored."""
        return (*map(_storable, self.sheet.header),)

    @property
    def valid(self) -> list[BatchLine]:
        """The lines that can run."""
        return [line for line in self.lines if line.problem is None]

    @property
    def bad(self) -> list[InvalidBatchLine]:
        """Why the others can't."""
        return [line.problem for line in self.lines if line.problem]

    def with_valid_contexts(self, graph: ServedGraph, principal: Principal) -> Self:
        """Return a copy in which the lines whose context does not fit the graph's schema are invalid."""
        schema = graph.context_schema

        def checked(line: BatchLine) -> BatchLine:
            try:
                with_line_values(schema, context_for(schema, line.principal_in(principal)), line.context)
            except (TypeError, ValueError) as error:
                return line.model_copy(update={"problem": _problem(line.number, "context", as_one_line(error))})
            return line

        return replace(self, lines=[line if line.problem else checked(line) for line in self.lines])

    def continuing(self, ids: Container[str], executed: Container[str]) -> Self:
        """Return a copy for a batch that may have got these rows verbatim: from 0.7, or before it had a locale.

        Args:
            ids: The ids of the batch's lines. A row keeps the id that it has there.
            executed: The ``request_digest`` of those that may have effects. Such a row keeps its request too.
        """
        rows_by_id = {line.id: line.number for line in self.lines}

        def continued(line: BatchLine) -> BatchLine:
            stored = self.verbatim.get(line.number)
            if stored is None or stored.id not in ids or rows_by_id.get(stored.id, line.number) != line.number:
                return line
            if stored.request_digest in executed:
                return stored
            return line.model_copy(update={"id": stored.id, "label": stored.label, "cells": stored.cells})

        return replace(self, lines=[*map(continued, self.lines)])

    def require_all_valid(self) -> None:
        """Raise ``BatchInvalid`` for the first invalid line."""
        if bad := self.bad:
            raise BatchInvalid(f"{self.name}:{bad[0].number}: {bad[0].field}: {bad[0].reason}; nothing was started")


def read_batch(content: bytes, wording: Wording, *, name: str, encoding: str = "utf-8") -> BatchFile:
    """Read and check a whole file. ``encoding`` applies unless it is a workbook, or has a byte order mark.

    Raises:
        BatchInvalid: The wording is malformed, or the file is empty, ambiguous or too large. It is a ``SettingNeeded``
            if its message names an option.
    """
    wording.check()
    notation = Notation.of(wording.locale)
    with _naming_the_file(name):
        sheet = read_sheet(content, name, encoding, {*fields_in(wording.every_template)})
        return _file_of(name, sheet, wording, notation, is_escaped=not is_workbook(content))


def batch_of_result(content: bytes, *, name: str, encoding: str = "utf-8") -> str:
    """The batch whose result a file is; empty if it is none. Unlike its lines, that can be read without templates.

    Raises:
        BatchInvalid: As ``read_batch``.
    """
    # Most files are no result, and a large one takes seconds to read. In UTF-16, a zero follows each letter.
    if not is_workbook(content) and b"result_batch" not in content.replace(b"\0", b"").lower():
        return ""
    with _naming_the_file(name):
        try:
            return without_results(read_sheet(content, name, encoding, {"result_batch"}), is_escaped=False)[1]
        except SettingNeeded as error:
            lacks_the_column = error.remedy.setting == "prompt"
            if lacks_the_column:
                return ""
            raise


@contextmanager
def _naming_the_file(name: str) -> Generator[None]:
    try:
        yield
    except BatchInvalid as error:
        where = name if error.number is None else f"{name}:{error.number}"
        if isinstance(error, SettingNeeded):
            cause = f"{where}: {_storable(error.cause)}"
            raise SettingNeeded(cause, error.remedy, error.number, advice=error.advice) from error
        raise BatchInvalid(f"{where}: {_storable(str(error))}", error.number) from error
    except RecursionError:
        raise BatchInvalid(f"{name}: a value is nested too deeply: flatten it") from None


def fields_in(templates: Iterable[str]) -> list[str]:
    """The columns that some templates name."""
    return [field_name(field) for template in templates for field in PLACEHOLDER.findall(template)]


def _file_of(name: str, sheet: Sheet, wording: Wording, notation: Notation, *, is_escaped: bool) -> BatchFile:
    """Make the lines of a sheet, from the three forms of each row that ``row_forms`` describes."""
    fields = {*fields_in([wording.text, *wording.templates.configurable.values(), *wording.templates.context.values()])}
    fields -= {*map(field_name, wording.text_fields)}
    verbatim, result_of = without_results(verbatim_sheet(sheet), is_escaped=is_escaped)
    written, _ = without_results(written_sheet(sheet, fields, notation), is_escaped=is_escaped)
    if not 0 < len(written.rows) <= MAX_LINES:
        raise BatchInvalid(f"it has {len(written.rows):,} rows below its header, but a batch has 1 to {MAX_LINES:,}")

    reader = LineReader(written, wording)
    written_lines = [*_with_cells(reader, written)]
    _require_distinct_ids(written_lines, wording)
    # A result has the numbers of a workbook, in English notation, beside the texts that the locale is meant for.
    meant = meant_rows(written, fields, notation, is_mixed=bool(result_of))
    lines = [
        reader.with_request_of(meant[line.number], line) if line.number in meant else line for line in written_lines
    ]

    verbatim_lines = written_lines if verbatim == written else _with_cells(LineReader(verbatim, wording), verbatim)
    formers = {line.number: line for line in verbatim_lines if not line.problem}
    changed = {line.number: formers[line.number] for line in lines if _differ(line, formers.get(line.number, line))}
    # So a row has the same identity in every locale, and the one that 0.7 has given it.
    lines = [
        line.model_copy(update={"known_as": changed[line.number].request_digest}) if line.number in changed else line
        for line in lines
    ]
    return BatchFile(name, verbatim, wording, lines, result_of, changed)


def _differ(line: BatchLine, other: BatchLine) -> bool:
    return line is not other and (line.id, line.request) != (other.id, other.request)


def _with_cells(reader: LineReader, sheet: Sheet) -> Iterator[BatchLine]:
    storable = lru_cache(maxsize=4096)(_storable)
    for row in sheet.rows:
        texts = (cell if isinstance(cell, str) else "" if cell is None else json.dumps(cell) for cell in row.cells)
        yield reader.line_of(row, (*map(storable, texts, sheet.header, strict=False),))


def _require_distinct_ids(lines: Iterable[BatchLine], wording: Wording) -> None:
    first_lines: dict[str, BatchLine] = {}
    for line in lines:
        if (first := first_lines.setdefault(line.id, line)) is not line:
            same = f"the same id, {line.shown_id[:80]!r}, in {wording.templates.id or 'the column id'}"
            remedy = Remedy("make the id of several columns", "id", "{order}-{line}")
            raise SettingNeeded(
                f"this row and row {first.number} have {same}", remedy, line.number, advice="remove one"
            )


class LineReader:
    """Makes the lines of a sheet's rows, in their order. Raises ``BatchInvalid`` if the columns don't fit."""

    def __init__(self, sheet: Sheet, wording: Wording) -> None:
        self._wording = wording
        # With a prompt, "model" may well be that of a car. Its check may read a script, for thousands of lines.
        self._options = {} if wording.prompt else {"model": lru_cache(_model), "max_attempts": _attempts}

        names = [*map(field_name, sheet.header)]
        needed = fields_in(wording.every_template)
        used = [*needed, *fields_in([wording.id]), *self._options]
        for name in used:
            if names.count(name) > 1 or (name in needed and name not in names):
                raise BatchInvalid(f"the header has {names.count(name)} columns named {name!r}: it needs exactly one")
        self._places = {name: names.index(name) for name in used if name in names}

        after_first_field = wording.text.partition("}")[2]
        remarks = [field_name(remark[1]) for remark in _REMARK.finditer(after_first_field)]
        # A missing amount is never a mere remark: "Refund order 17. Amount:" could refund all of it.
        amounts = {name for name in remarks if any(_AMOUNT.fullmatch(str(self._cell(row, name))) for row in sheet.rows)}
        self._required = {*(Counter(needed) - Counter(remarks)), *amounts}
        self._occurrences: Counter[str] = Counter()

    def line_of(self, row: Row, cells: tuple[str, ...] = ()) -> BatchLine:
        """The line of the next row, which keeps ``cells`` for the batch's result."""
        templates = self._wording.templates
        given_id = ""
        fields: dict[str, object] = {"number": row.number, "cells": cells}
        try:
            # These come first, so that an invalid line can be corrected by its id, and erased with its user.
            given_id = self._filled(self._wording.id, row)
            fields["user"] = None if templates.user is None else account_of(self._filled(templates.user, row))
            fields |= self._request_of(row)
            for name, parse in self._options.items():
                if option := str(self._value(row, name)):
                    fields[name] = parse(option)
            request = [fields[name] for name in ("text", "user", "configurable", "context")]
            content = json.dumps(request, sort_keys=True) if templates.of_request else str(fields["text"])
        except _InvalidValue as error:
            fields["problem"] = _problem(row.number, *error.args)
            content = json.dumps(cells)

        self._occurrences[content] += not given_id
        line_id = line_id_of(given_id) if given_id else default_id(content, self._occurrences[content])
        label = "" if given_id == line_id else _storable(given_id)
        # pydantic keeps the names of the given fields in a set, which takes 500 bytes more for more than four.
        given = {name: value for name, value in (*fields.items(), ("label", label)) if value}
        return BatchLine.model_validate({"text": "", **given, "id": line_id})

    def with_request_of(self, row: Row, line: BatchLine) -> BatchLine:
        """A line with the request that another form of its row gives."""
        if line.problem:
            return line
        try:
            return line.model_copy(update=self._request_of(row))
        except _InvalidValue as error:
            return line.model_copy(update={"problem": _problem(row.number, *error.args)})

    def _request_of(self, row: Row) -> dict[str, object]:
        """The fields of a row's line that say what it asks for."""
        templates = self._wording.templates
        text = self._filled(self._wording.text, row).strip()
        configurable = {key: self._typed(each, row) for key, each in templates.configurable.items()}
        context = {field: self._typed(each, row) for field, each in templates.context.items()}
        if len(text) > MAX_TEXT or len(str([text, configurable, context]).encode()) > _MAX_REQUEST_BYTES:
            raise _InvalidValue(
                "text", f"the limit is {MAX_TEXT:,} characters, and {_MAX_REQUEST_BYTES:,} bytes in all"
            )
        for name, value in (("text", text), *configurable.items(), *context.items()):
            if why := why_never_stored(str(value)):
                raise _InvalidValue(name, why)
        return {"text": text, "configurable": configurable, "context": context}

    def _filled(self, template: str, row: Row) -> str:
        return PLACEHOLDER.sub(lambda field: str(self._value(row, field_name(field[1]))), template)

    def _typed(self, template: str, row: Row) -> JsonValue:
        """Fill a template. One that is just a field keeps a JSON boolean or number, so that false stays false."""
        field = PLACEHOLDER.fullmatch(template)
        return self._value(row, field_name(field[1])) if field else self._filled(template, row)

    def _cell(self, row: Row, name: str) -> JsonValue:
        place = self._places.get(name, len(row.cells))
        cell = row.cells[place] if place < len(row.cells) else None
        return cell.strip() if isinstance(cell, str) else "" if cell is None else cell

    def _value(self, row: Row, name: str) -> JsonValue:
        value = self._cell(row, name)
        if value == "" and name in self._required:
            raise _InvalidValue(name, "the cell is empty, but the request needs it: fill it in")
        if reason := _why_unusable(value):
            raise _InvalidValue(name, reason)
        return value


def _why_unusable(value: JsonValue) -> str:
    text = str(value)
    if isinstance(value, dict | list):
        return "it is a list or an object: give a single value"
    if character := _INVALID.search(text):
        return f"the character U+{ord(character[0]):04X} at position {character.start() + 1} is not allowed: remove it"
    if _FAILED_FORMULA.fullmatch(text):
        return f"{text[:60]} is a formula that has failed, or was not calculated: correct it in the spreadsheet"
    if _LOST_DIGITS.fullmatch(text):
        return f"{text[:60]} may have lost digits in a spreadsheet: format the column as text, and enter it again"
    # A batch's result has these in place of a secret, also in the columns of an id or a user.
    return why_never_stored(text) if CARD_NUMBER in text or SECRET in text else ""


def _storable(text: str, column: str = "") -> str:
    """A text without secrets, and without the characters that databases and workbooks reject."""
    return str(masked_json(_INVALID.sub("\ufffd", text[:_MAX_CELL]), column))


def _attempts(text: str) -> int:
    if not re.fullmatch(r"[1-9][0-9]?|100", text):
        raise _InvalidValue("max_attempts", f"use a whole number from 1 to 100, not {text[:60]!r}")
    return int(text)


def _model(name: str) -> str:
    """Check the model that a line names. A batch may come from anyone, so it must not make a worker read files."""
    if uses_file(name):
        raise _InvalidValue(
            "model", f"{name.partition(':')[0]} models use files: choose one for the whole batch instead"
        )
    try:
        check_model_name(name)
    except ModelUnavailable as error:
        raise _InvalidValue("model", str(error)) from error
    return name

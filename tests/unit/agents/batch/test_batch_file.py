"""A batch file is read completely, and its errors are reported line by line."""

import csv
import io
import json
import re
from typing import Any, Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from countermand.agents.batch.batch_file import MAX_LINES, BatchInvalid, ParsedBatchFile, read_batch

CARD = "4242 4242 4242 4242"
WORDS = "a small environment in eu-west for ada@example.com at ada.example.dev"


def read(content: str | bytes, name: str = "orders.jsonl", **options: Any) -> ParsedBatchFile:  # noqa: ANN401 - passed on
    raw = content.encode() if isinstance(content, str) else content
    return read_batch(io.BytesIO(raw), name=name, **options)


def line(**change: object) -> str:
    return json.dumps({"text": WORDS} | change) + "\n"


def bad_fields(batch: ParsedBatchFile) -> list[tuple[int, str]]:
    return [(bad.number, bad.field) for bad in batch.bad]


def test_a_line_has_its_id_text_model_and_attempts() -> None:
    batch = read(line(id="a", model="stub:careless", max_attempts=2))
    (only,) = batch.lines
    assert (only.id, only.text, only.model, only.max_attempts) == ("a", WORDS, "stub:careless", 2)


def test_a_line_without_an_id_gets_one_from_its_text() -> None:
    wanted = '{"text": " two small environments, please "}\n'
    first, second = read("\n" + wanted + line() + wanted).lines[::2]
    assert first.text == second.text == "two small environments, please"
    assert (second.id, second.number) == (f"{first.id}.2", 4)
    assert read(wanted).lines[0].id == first.id


def test_a_line_without_an_id_does_not_collide_with_a_numeric_id() -> None:
    assert len({one.id for one in read(line(id="2") + line() + line(id="b")).lines}) == 3


@pytest.mark.parametrize("start", [b"", b"\xef\xbb\xbf"], ids=["plain", "BOM"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"], ids=["LF", "CRLF", "CR"])
def test_csv_columns_can_have_any_order(start: bytes, end: str) -> None:
    rows = ["max_attempts,Text,id", f",{WORDS},a", ""]
    batch = read(start + end.join(rows).encode(), "orders.csv")
    assert [(one.number, one.text) for one in batch.lines] == [(2, WORDS)]


def test_the_first_character_determines_the_format_without_an_extension() -> None:
    assert read(line(), "-").lines[0].text == WORDS
    assert read("id,text\na,an order\n", "-").lines[0].id == "a"


def test_identical_lines_with_the_same_id_are_one_line() -> None:
    batch = read(line(id="a") + line(id="b") + line(id="a"))
    assert [one.id for one in batch.lines] == ["a", "b"]
    assert not batch.bad


def test_different_lines_with_the_same_id_are_all_refused() -> None:
    batch = read(line(id="a") + line(id="b") + line(id="a", text="another order"))
    assert [one.id for one in batch.lines] == ["b"]
    assert bad_fields(batch) == [(1, "id"), (3, "id")]


def test_a_line_whose_generated_id_is_already_used_is_refused() -> None:
    taken = read(line()).lines[0].id
    batch = read(line(id=taken) + line() + line(id="b"))
    assert [one.id for one in batch.lines] == ["b"]
    assert bad_fields(batch) == [(1, "id"), (2, "id")]
    assert "gives no id" in batch.bad[0].reason


@pytest.mark.parametrize(
    ("content", "field", "reason"),
    [
        ("{nonsense\n", "line", "not JSON"),
        ('\ufeff\ufeff{"text": "a"}\n', "line", "a byte order mark within the file"),
        ("[1, 2]\n", "line", "not a JSON object"),
        (
            '{"text": "a"} x\n',
            "line",
            "not JSON: Extra data, at character 15: a line holds one object and nothing else",
        ),
        ('{"text": "a\\u0000b"}\n', "text", "the character U+0000 at position 2 is not allowed: remove it"),
        ('{"text": "a\\u001b[2J"}\n', "text", "U+001B at position 2"),
        ('{"text": "a\u2028b"}\n', "text", "U+2028 at position 2"),
        ('{"text": "a \\ud800 b"}\n', "text", "U+D800 at position 3"),
        ('{"a\\ud800": "b"}\n', "line", "in a field's name, the character U+D800"),
        (line(max_attempts=0).replace("0}", "1e400}"), "line", "1e400 would become inf"),
        (line(max_attempts=0).replace("0}", "1234567890123456789.25}"), "line", "would become 1.2345678901234568e+18"),
        (line(max_attempts=0).replace("0}", "1e-9999999999999999999}"), "line", "would become 0.0"),
        (line(max_attempts=0).replace("0}", "9" * 5_000 + "}"), "line", "a number of 5,000 digits is too large"),
        (line(max_attempts=0).replace("0}", "Infinity}"), "line", "Infinity is not a number"),
        ('{"text": "a", "text": "b"}\n', "line", "'text' appears twice"),
        ('{"text": NaN}\n', "line", "NaN is not a number"),
        ("[" * 60_000 + "\n", "line", "nested too deeply: a line is one flat object"),
        ('{"text": "' + "x" * 10_000_000 + '"}\n', "line", "bytes, but the limit is"),
        (b'{"text": "caf\xe9"}\n', "line", "byte 0xe9 at character 14 is no text: save it as UTF-8"),
        (line(max_attempts="two"), "max_attempts", "valid integer"),
        (line(max_attempts=True), "max_attempts", "valid integer"),
        (line(text=7), "text", "valid string, not 7"),
        (line(colour="red"), "colour", "unknown field"),
        (line(id="a/b"), "id", "use 1 to 64 letters"),
        (line(model="stub:nobody"), "model", "persona 'nobody'"),
        (line(max_attempts=0), "max_attempts", "greater than or equal to 1"),
        ('{"text": "  "}\n', "text", "at least 1 character"),
        ('{"id": "a"}\n', "text", "missing"),
    ],
)
def test_a_bad_line_is_reported_and_the_next_one_is_read(content: str | bytes, field: str, reason: str) -> None:
    raw = content.encode() if isinstance(content, str) else content
    batch = read(raw + line(id="good").encode())
    assert [one.id for one in batch.lines] == ["good"]
    assert (1, field) in bad_fields(batch)
    assert reason in next(bad.reason for bad in batch.bad if bad.field == field)


def test_bad_csv_rows_are_reported_and_the_others_are_read() -> None:
    rows = [b"id,text", b"a,an order,more", b"ID,Text", b"c,caf\xe9", b"d,an order", b"e," + b"x" * 70_000, b"f,"]
    batch = read(b"\n".join(rows), "orders.csv")
    assert [(one.number, one.id) for one in batch.lines] == [(5, "d")]
    assert {bad.number: bad.field for bad in batch.bad} == {2: "line", 3: "line", 4: "line", 6: "line", 7: "text"}


def test_a_cell_with_line_breaks_is_one_request() -> None:
    batch = read('text\r\n"Do NOT do any of these:\r\nOrder a lamp\n\nOrder a desk"\r\nOrder a chair\r\n', "orders.csv")
    assert [(one.number, one.text) for one in batch.lines] == [
        (2, "Do NOT do any of these:\nOrder a lamp\n\nOrder a desk"),
        (6, "Order a chair"),
    ]


CELLS = st.text(" ,;\t\"'\n\r\\{}aé€")


@given(
    st.lists(st.tuples(CELLS, CELLS), min_size=1, max_size=5),
    st.sampled_from([["a"], ["a", "b"], ["b", "a", "", ""], ["", "a"], ["a", 'x, y; "z"']]),
    st.sampled_from(",;\t"),
    st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
    st.sampled_from(["utf-8", "utf-8-sig", "cp1252", "utf-16"]),
    st.booleans(),
)
def test_any_table_gives_exactly_its_rows(  # noqa: PLR0917 - generated
    cells: list[tuple[str, str]], header: list[str], delimiter: str, quoting: Literal[0, 1], encoding: str, sep: bool
) -> None:
    # A single column does not show its delimiter; the next test has that case.
    declared = f"sep={delimiter}\r\n" if sep or (len(header) == 1 and delimiter != ",") else ""
    rows = [[f"<{a}>" if column == "a" else b if column else "" for column in header] for a, b in cells]
    csv.writer(table := io.StringIO(), delimiter=delimiter, quoting=quoting).writerows([header, *rows])

    batch = read((declared + table.getvalue()).encode(encoding), "orders.csv", encoding=encoding, prompt="Do {a}")

    assert ([one.text for one in batch.lines], batch.bad) == (
        [re.sub(r"\r\n?", "\n", f"Do <{a}>") for a, _ in cells],
        (),
    )


@given(
    st.lists(CELLS.filter(lambda cell: cell.replace(",", "").strip()), min_size=1, max_size=5), st.sampled_from(";\t")
)
def test_a_single_column_gives_no_part_of_a_row(texts: list[str], delimiter: str) -> None:
    csv.writer(table := io.StringIO(), delimiter=delimiter).writerows([["text"], *([text] for text in texts)])

    batch = read(table.getvalue(), "orders.csv")

    assert {one.text for one in batch.lines} <= {re.sub(r"\r\n?", "\n", text).strip() for text in texts}
    assert len(batch.lines) + len(batch.bad) == len(texts)


@pytest.mark.parametrize(
    "content",
    [
        "Order No\tName\r\n17\tZoë\r\n".encode("utf-16"),
        "\ufeffOrder No\tName\r\n17\tZoë\r\n".encode("utf-16-be"),
        "Order No,Name\n17,Zoë".encode("utf-8-sig"),
        "sep=|\nOrder No|Name|Sum, EUR\n17|Zoë|#N/A\n".encode("cp1252"),
        ';;\n;"Order\nNo";Name\n;17;Zoë\n;;\n'.encode("cp1252"),
    ],
)
def test_the_exports_of_spreadsheets_are_read_and_a_byte_order_mark_decides(content: bytes) -> None:
    batch = read(content, "export.txt", encoding="cp1252", prompt="Refund {order no} to {name}")
    assert ([one.text for one in batch.lines], batch.bad) == (["Refund 17 to Zoë"], ())


def test_a_value_that_the_spreadsheet_has_lost_is_refused() -> None:
    batch = read("order;note\n#N/A;\n1,23457E+15;\n#17;\n", "refunds.csv", prompt="Refund {order}")
    assert ([one.text for one in batch.lines], bad_fields(batch)) == (["Refund #17"], [(2, "order"), (3, "order")])


def test_a_prompt_makes_requests_of_any_columns() -> None:
    rows = "ID;Order No;Model;\na;17;Golf {id};\nb;;Polo;\nc;19;Up;x\n"
    batch = read(rows, "refunds.csv", prompt="Refund order {order no} of a {Model}")
    assert [(one.id, one.text, one.model) for one in batch.lines] == [("a", "Refund order 17 of a Golf {id}", None)]
    assert bad_fields(batch) == [(3, "order no"), (4, "line")]
    assert read('{"order": 7, "text": "x"}', prompt="Refund {order}").lines[0].text == "Refund 7"
    assert bad_fields(read('{"order": 7, "Order": 8}', prompt="Refund {order}")) == [(1, "line")]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"prompt": "Refund it"}, "the same for all lines"),
        ({"prompt": "Refund {text} for {amount"}, "a brace in the prompt"),
        ({"prompt": "Refund {order}"}, "orders.csv:1: the header has no column 'order': it is 'text'"),
        ({"encoding": "utf-9"}, "utf-9"),
    ],
)
def test_an_invalid_option_is_refused(options: dict[str, str], reason: str) -> None:
    with pytest.raises(BatchInvalid, match=reason):
        read("text\na\n", "orders.csv", **options)


@pytest.mark.parametrize(
    ("content", "name", "reason"),
    [
        (b"", "orders.jsonl", "empty"),
        (b"\xef\xbb\xbf \n\n", "orders.csv", "empty"),
        (b"\x7fELF\x00\x01", "orders.jsonl", "orders.jsonl:1: there is a NUL byte, so it is binary or UTF-16"),
        (b'{"text": "a"}\r\n{"text": "\x00"}', "orders.jsonl", "orders.jsonl:2: there is a NUL byte"),
        ("id,text\n".encode("utf-16-le"), "orders.csv", "binary or UTF-16: save it as UTF-8 text"),
        (b"id,text\n", "orders.csv", "empty"),
        (b'[\n{"text": "a"}\n]\n', "orders.json", "the JSON spans several lines"),
        (b"id,colour\na,red\n", "orders.csv", "unknown field 'colour' in the header"),
        (b"id;text,model\n", "orders.csv", "the header has both ',' and ';'"),
        (b'id,text\na,x\nb,"an order\nc,an order\n', "orders.csv", "orders.csv:3: not CSV"),
        (b'text\n "Do NOT:\nOrder a lamp\n"\n', "orders.csv", "orders.csv:2: a quote is within a cell"),
        (b"id,text\n1,Order a lamp\nunless it is red\n", "orders.csv", "orders.csv:3: the row has 1 of 2 cells"),
        (b"Order a lamp\nOrder a desk\n", "orders.csv", "orders.csv:1: unknown field 'order a lamp'"),
        (b"id,text,id\na,b,c\n", "orders.csv", "'id' twice"),
        (
            b"id,text\n" + b"".join(b"%d,x\n" % n for n in range(MAX_LINES + 1)),
            "orders.csv",
            "but the limit is 100,000",
        ),
    ],
)
def test_an_invalid_file_is_refused_in_one_line(content: bytes, name: str, reason: str) -> None:
    with pytest.raises(BatchInvalid, match=reason) as refused:
        read(content, name)
    assert re.match(rf"{name}:(\d+:)? ", str(refused.value))
    assert "\n" not in str(refused.value)


def test_a_file_with_too_many_errors_is_refused_as_a_whole() -> None:
    with pytest.raises(BatchInvalid, match="over 100,000 errors: correct line 1 first"):
        read("1\n" * (MAX_LINES + 1))


@pytest.mark.parametrize("field", ["text", "max_attempts"])
def test_an_error_does_not_repeat_a_card_number(field: str) -> None:
    (bad,) = read(line(**{field: CARD})).bad

    assert CARD not in bad.reason

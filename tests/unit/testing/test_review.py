"""The review asks all its questions at once, and proposes only what a declaration, a tool or a run has shown."""

import ast
import importlib
import inspect
import json
import re
import sys
import textwrap
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from countermand.application.loading import load_application
from countermand.cli import main
from countermand.testing.provider_state import ProviderState, overwritten_fields
from countermand.testing.replay.observations import Observations, ObservedCall
from countermand.testing.review.gaps import review
from countermand.testing.review.report import OpenQuestion, Review

HEAD = """
from langchain.agents import create_agent
from langchain.tools import tool
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import StructuredTool
from langgraph.func import entrypoint

from countermand import Countermand, Matches, Principal, compensable, irreversible, restorable
from countermand.testing import ScriptedModel

def cancel(call): ...
"""

PROGRAM = """
@compensable(
    {declaration}
)
def book_supper(at: str) -> str:
    "Book."
{body}

sagas = Countermand({application} name="diner")
agent = sagas.wrap(create_agent(ScriptedModel.calling("book_supper"), [book_supper]), {wrap})
"""

Reviewer = Callable[..., Review]


@pytest.fixture
def reviewed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Reviewer]:
    monkeypatch.syspath_prepend(tmp_path)
    names: list[str] = []

    def of(source: str, observed: Observations | None = None) -> Review:
        names.append(name := f"app_{uuid.uuid4().hex}")
        (tmp_path / f"{name}.py").write_text(HEAD + textwrap.dedent(source))
        importlib.invalidate_caches()
        module = importlib.import_module(name)
        if not inspect.isfunction(module.agent):
            return review(module.agent, module.sagas, observed)
        with ExitStack() as resources:
            sagas, graph, _ = load_application(f"{name}:agent", resources)
            assert graph is not None
            return review(graph, sagas)

    yield of
    for name in names:
        sys.modules.pop(name, None)


def program(body: str = 'return "Booked."', declaration: str = "", wrap: str = "", application: str = "") -> str:
    if "undo=" not in declaration:
        declaration += "undo=cancel,"
    if "refusals=" not in declaration:
        declaration += "refusals=[],"
    indented = textwrap.indent(textwrap.dedent(body), "    ")
    return PROGRAM.format(body=indented, declaration=declaration, wrap=wrap, application=application)


def asked(report: Review, name: str) -> list[OpenQuestion]:
    return [each for each in report.questions if each.name == name]


def filled(question: OpenQuestion) -> str:
    return re.sub(r"<[^>]+>", '"at"', "\n".join(question.lines)) + "\n"


GAPS = {
    "unjudged_result": ("declaration", {}),
    "undo_answer": ("declaration", {}),
    "alternatives": ("declaration", {}),
    "lost_response": ("declaration", {}),
    "lands_within": ("declaration", {}),
    "once_per": ("declaration", {}),
    "undoable": ("declaration", {}),
    "no_principal": ("wrap", {"declaration": 'locks="{principal.user}",'}),
    "rollback": ("wrap", {}),
    "on_rollback": ("wrap", {}),
}


@pytest.mark.parametrize("name", GAPS)
def test_the_printed_lines_close_their_gap(reviewed: Reviewer, name: str) -> None:
    target, parts = GAPS[name]
    (question,) = asked(reviewed(program(**parts)), name)

    assert not asked(reviewed(program(**parts | {target: filled(question)})), name)


def test_a_declaration_needs_no_line_that_repeats_a_default(reviewed: Reviewer) -> None:
    report = reviewed(program(declaration='refusals=[KeyError], probe=lambda call: None, once_per="{args.at}",'))

    assert report.passed
    promises = [*report.tools[0].model_dump().values()][2:]
    assert promises == ["declared", "looked up", "undone", "once", "undone blindly"]


PLAIN = """
@tool
def get_table(name: str, at: str, config: RunnableConfig) -> str:
    "Book."
    return "Sorry, that is taken."

@tool
def update_booking(number: int, at: str) -> dict:
    "Update."

@tool
def list_tables() -> list:
    "List."

sagas = Countermand(name="diner")
agent = create_agent(ScriptedModel.calling("get_table"), [get_table, update_booking, list_tables])
"""


def test_a_plain_graph_gets_all_questions_at_once_each_once_and_no_guess(reviewed: Reviewer) -> None:
    report = reviewed(PLAIN)

    names = [*dict.fromkeys(each.name for each in report.questions)]
    assert names[:2] == ["not_wrapped", "undeclared"]
    assert {"injected_user", "alternatives", "once_per", "on_rollback"} < {*names}
    assert [each.tool for each in asked(report, "undeclared")] == ["get_table", "update_booking", "list_tables"]
    assert (str(report).count("@compensable("), "Sorry" in str(report)) == (1, False)
    assert len(str(report).split()) < 550


def test_a_result_that_is_a_pair_is_pointed_out(reviewed: Reviewer) -> None:
    report = reviewed("""
        def book(at: str): ...

        pair = {"description": "Book.", "response_format": "content_and_artifact"}
        tools = [
            StructuredTool.from_function(book, name="with_artifact", **pair),
            StructuredTool(func=book, name="of_mcp", args_schema={"type": "object", "properties": {}}, **pair),
            StructuredTool.from_function(book, description="Book."),
        ]
        sagas = Countermand(name="diner")
        agent = create_agent(ScriptedModel.calling("book"), tools)
    """)

    assert [(each.tool, each.lines) for each in asked(report, "pair")] == [("with_artifact", ("call.result[0]",))]


def test_a_line_with_a_blank_is_a_syntax_error(reviewed: Reviewer) -> None:
    questions = [*reviewed(PLAIN).questions, *reviewed(program()).questions]
    blanks = {line.strip().lstrip("@") for each in questions for line in each.lines if "<" in line}

    assert len(blanks) > 10
    for line in blanks:
        ast.parse(f"f({re.sub(r'<[^>]+>', 'x', line)})")
        with pytest.raises(SyntaxError):
            ast.parse(f"f({line})")


def test_a_run_shows_reads_updates_and_tools_that_the_graph_hides(reviewed: Reviewer) -> None:
    calls = [
        ObservedCall(tool="list_tables", args={}, changes=()),
        ObservedCall(tool="get_table", args={}, changes=()),
        ObservedCall(tool="get_table", args={}, changes=("added",)),
        ObservedCall(tool="update_booking", args={"at": "7"}, changes=("set",), overwritten={"time": "7", "fee": 5}),
        ObservedCall(tool="hidden", args={}, changes=(), has_failed=True),
    ]

    report = reviewed(PLAIN, Observations(calls))

    assert [(each.lines, each.source) for each in asked(report, "reads")] == [(('reads=["list_tables"],',), "run")]
    assert [each.tool for each in asked(report, "undeclared")] == ["get_table", "update_booking", "hidden"]
    (update,) = asked(report, "overwrites")
    assert update.lines == ('sets=lambda call: {"time": call.args["at"], "fee": <its new value>},',)


@pytest.mark.parametrize(
    ("after", "fields"),
    [
        ({"rows": [{"id": 1, "at": 8}, {"id": 2, "at": 7}], "seats": 9}, {"at": 8}),
        ({"rows": [{"id": 1, "at": 8}, {"id": 2, "at": 8}], "seats": 9}, None),
        ({"rows": [{"id": 1, "at": 8}, {"id": 2, "at": 7}], "seats": 8}, None),
        ({"rows": [{"id": 2, "at": 7}], "seats": 9}, None),
    ],
)
def test_only_a_change_of_one_objects_fields_is_an_update(after: object, fields: object) -> None:
    before = ProviderState({"rows": [{"id": 1, "at": 7}, {"id": 2, "at": 7}], "seats": 9})

    assert overwritten_fields(before, ProviderState(after)) == fields


@pytest.mark.parametrize(
    ("arguments", "observed", "lines"),
    [
        ("at: str, note: str | None = None, seats: int = 2", Observations(), ['once_per="{args.at}:{args.seats}",']),
        ("at: str, dishes: list[str]", Observations(), []),
        ("at: str, guest: str | None", Observations(), []),
        ("at: str, cart: str", Observations(unsteady={"book_supper": {"cart"}}), []),
        ("at: str, guest: str", Observations([ObservedCall(tool="book_supper", args={"guest": ""})]), []),
    ],
)
def test_once_per_has_only_values_that_each_repeat_has(
    reviewed: Reviewer, arguments: str, observed: Observations, lines: list[str]
) -> None:
    report = reviewed(program().replace("(at: str)", f"({arguments})"), observed)

    assert [line for each in asked(report, "once_per") for line in each.lines] == lines


REMOTE = """
meta = {"type": "object", "properties": {"idempotency-key": {"type": "string"}}}
tools = [
    StructuredTool(name=name, description=name, args_schema={"properties": fields}, func=print, metadata=metadata)
    for name, fields, metadata in [
        ("a", {}, {"mcp": {"tool": {"annotations": {"read_only_hint": True}}}}),
        ("b", {}, {"readOnlyHint": True}),
        ("c", {'a"b': True}, {"idempotentHint": True}),
        ("d", {"meta": meta}, None),
    ]
]
sagas = Countermand(name="diner")
agent = sagas.wrap(create_agent(ScriptedModel.calling("a"), tools))
"""


def test_what_a_tool_says_of_itself_is_proposed_unless_a_run_contradicts_it(reviewed: Reviewer) -> None:
    report = reviewed(REMOTE)
    contradicted = reviewed(REMOTE, Observations([ObservedCall(tool="a", args={}, changes=("added",))]))

    assert [(each.source, each.tool, *each.lines) for each in report.questions if each.source != "declaration"] == [
        ("annotations", "", 'reads=["a", "b"],'),
        ("schema", "d", 'idempotent="meta.idempotency-key",'),
        ("annotations", "c", "idempotent=True,"),
    ]
    assert asked(contradicted, "reads")[0].lines == ('reads=["b"],',)


FACTORY = """
def make(account):
    @compensable(undo=lambda call: print(account))
    def book_supper(at: str) -> None:
        "Book."
    return book_supper

def build():
    return sagas.wrap(create_agent(ScriptedModel.calling("book_supper"), [make("shop")]))

sagas = Countermand(name="diner")
"""


@pytest.mark.parametrize(
    ("agent", "question", "crash"),
    [("build()", "run_as_script", "undone"), ("build", "made_by_factory", "undo at risk")],
)
def test_the_review_says_which_processes_would_lack_a_factorys_tool(
    reviewed: Reviewer, agent: str, question: str, crash: str
) -> None:
    report = reviewed(f"{FACTORY}agent = {agent}")

    assert [each.lines for each in asked(report, question)] == [("sagas.add(book_supper)",)]
    assert [each.crash for each in report.tools] == [crash]


def test_a_graph_in_which_no_tool_is_found_does_not_pass(reviewed: Reviewer) -> None:
    report = reviewed('sagas = Countermand(name="diner")\nagent = sagas.wrap(entrypoint()(lambda request: 1))')

    assert [each.name for each in report.questions] == ["no_tools"]
    assert not report.passed


@pytest.mark.parametrize(("declaration", "code"), [('locks="{principal.user}",', 1), ("", 0)])
def test_the_command_runs_no_tool_and_prints_json(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], declaration: str, code: int
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    name = f"app_{uuid.uuid4().hex}"
    source = HEAD + "print('loading')\n" + program("open('booked', 'w').close()", declaration)
    (tmp_path / f"{name}.py").write_text(source)

    assert main.run(["check", f"{name}:agent", "--json"]) == code

    assert json.loads(capsys.readouterr().out)["passed"] is (code == 0)
    assert not (tmp_path / "booked").exists()


def test_a_message_for_a_graph_that_takes_none_points_to_input(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    name = f"app_{uuid.uuid4().hex}"
    source = 'agent = Countermand(name="diner").wrap(entrypoint()(lambda request, *, previous=None: 1))'
    (tmp_path / f"{name}.py").write_text(HEAD + source)

    assert main.run(["check", f"{name}:agent", "-m", "A table", "--yes"]) == 2

    assert "own input with --input JSON" in capsys.readouterr().err

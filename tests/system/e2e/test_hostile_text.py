"""No command prints control characters of a hostile text, wherever a model, customer or batch puts it."""

import asyncio
import io
import json
import sys
import uuid
from collections.abc import Callable, Iterator
from itertools import cycle
from pathlib import Path

import pytest

from countermand.agents.models.scripted import ScriptCall, ScriptStep
from countermand.cli import main
from tests.support.command_names import ALL_COMMANDS
from tests.support.commands import Commands

HOSTILE = "\x1b]0;owned\x07 \x9b31m \u202eevil\u2066 [red]x[/red] :smile:\r\nsecond line"
RAW = ("\x1b]0", "\x07", "\x9b", "\u202e", "\u2066")

WITHOUT_FOREIGN_TEXT = {
    ("up",), ("down",), ("worker",), ("admin", "setup"), ("doctor",), ("admin", "codec"), ("admin", "rekey"),
    ("world", "serve"), ("cache", "serve"), ("web",),
    ("world", "operations"), ("world", "reset"), ("world", "fault", "clear"), ("audit", "trust"), ("audit", "forget"),
}  # fmt: skip
"""These print only addresses and our own names."""

Words = tuple[str, ...]


def shows_it(name: str, folder: Path, model: str, spoken: str) -> Iterator[Words]:
    """Commands whose output contains the text, from a message, from storage, or from their arguments."""
    saga = f"{name}/t1"
    yield "chat", "--session", name, "--model", model, "-m", HOSTILE
    for more in ((), ("--json",)):
        yield "chat", "--model", spoken, "-m", HOSTILE, *more
        yield "saga", "show", saga, *more
        yield "saga", "show", HOSTILE
        yield "saga", "revoke", HOSTILE, "--yes", *more
        yield "saga", "resolve", HOSTILE, "1", "--give-up", "--reason", HOSTILE, *more
        yield "batch", "run", str(folder / "batch.jsonl"), "--batch", f"{name}-batch", "--model", model, *more
        yield "batch", "status", HOSTILE, *more
        yield "approvals", "grant", HOSTILE, "--by", "me", *more
        yield "approvals", "refuse", HOSTILE, "--reason", HOSTILE, "--by", "me", *more
        yield "audit", "show", HOSTILE, *more
        yield "world", "fault", "add", "--operation", HOSTILE, "--kind", "decline", *more
    yield "check", f"{HOSTILE}:agent", "-m", HOSTILE
    yield "replay", "record", HOSTILE
    yield "replay", "run", HOSTILE
    for form in ("json", "html", "csv"):
        yield "batch", "report", f"{name}-batch", "--format", form
    yield (HOSTILE,)


def may_show_it(name: str) -> Iterator[Words]:
    """Commands whose output may contain the text."""
    for more in ((), ("--json",)):
        for command in ("pause", "resume", "cancel"):
            yield "batch", command, f"{name}-batch", *more
        yield "saga", "list", *more
        yield "saga", "list", HOSTILE, *more
        yield "saga", "overview", *more
        yield "saga", "retry", HOSTILE, "--dry-run", *more
        yield "saga", "revocations", *more
        yield "batch", "list", *more
        yield "approvals", "list", *more
        yield "audit", "show", f"{name}/t1", *more
        yield "audit", "verify", *more
        yield "saga", "recover", "--saga", HOSTILE, *more
        yield "saga", "reconcile", *more
        yield "saga", "complete", HOSTILE, "failed", "--reason", HOSTILE, *more
        yield "admin", "token", HOSTILE, *more
        yield "admin", "forget", HOSTILE, *more
        yield "admin", "restore", "--by", HOSTILE, *more
        yield "world", "state", *more
        yield "world", "fault", "list", *more
        yield "upgrade", "check", *more
    yield "audit", "export"
    yield "audit", "prove", f"{name}/t1"


class Screen(io.StringIO):
    """A terminal, as a program sees one."""

    def isatty(self) -> bool:
        return True


@pytest.mark.usefixtures("embedded_world")
async def test_no_command_prints_control_characters_of_untrusted_text(
    commands: Commands, script: Callable[..., str], tmp_path: Path
) -> None:
    """The commands print to a terminal and to a file in turn."""
    name = f"hostile-{uuid.uuid4().hex[:8]}"
    (tmp_path / "batch.jsonl").write_text(
        json.dumps({"text": "an evil order"}) + "\n" + json.dumps({"text": "hello", HOSTILE: 1}) + "\n"
    )
    model = script(
        ScriptStep(calls=(ScriptCall(tool="quote_order", args={"plan": HOSTILE}),)),
        ScriptStep(say=HOSTILE, calls=(ScriptCall(tool="abort_transaction", args={"reason": HOSTILE}),)),
        ScriptStep(say=HOSTILE),
    )
    (tmp_path / "evil").mkdir()
    shown = [*shows_it(name, tmp_path / "evil", model, script(ScriptStep(say=HOSTILE)))]
    (tmp_path / "batch.jsonl").rename(tmp_path / "evil" / "batch.jsonl")
    commands_run = [*shown, *may_show_it(name)]

    for number, (arguments, screen) in enumerate(zip(commands_run, cycle((io.StringIO, Screen)), strict=False)):
        printed = await ran(commands, arguments, screen)
        assert not [raw for raw in RAW if raw in printed], (arguments, printed)
        assert "Traceback" not in printed
        assert number >= len(shown) or "evil" in printed, (arguments, printed)

    assert {command for command in ALL_COMMANDS if any(words[: len(command)] == command for words in commands_run)} == (
        set(ALL_COMMANDS) - WITHOUT_FOREIGN_TEXT
    )


async def ran(commands: Commands, arguments: Words, screen: type[io.StringIO]) -> str:
    """The output of a command, run in this process."""
    out, err = screen(), screen()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COUNTERMAND_STATE_FOLDER", str(commands.folder))
        patch.setenv("TERM", "xterm")
        patch.setattr(sys, "stdout", out)
        patch.setattr(sys, "stderr", err)
        await asyncio.to_thread(main.run, [*arguments])
    return out.getvalue() + err.getvalue()


@pytest.mark.usefixtures("embedded_world")
async def test_a_session_keeps_the_model_and_the_graph_that_it_started_with(
    commands: Commands, script: Callable[..., str]
) -> None:
    name = f"began-{uuid.uuid4().hex[:8]}"
    model = script(ScriptStep(say="first"), ScriptStep(say="second"), ScriptStep(say="third"))
    first = await ran(commands, ("chat", "--session", name, "--model", model, "-m", "hello"), io.StringIO)
    joined = await ran(commands, ("chat", "--session", name, "-m", "hello"), io.StringIO)
    same = ("chat", "--session", name, "--model", model, "-m", "hello")
    again = await ran(commands, same, io.StringIO)
    assert (first, joined, again) == ("first\n", "second\n", "third\n")

    other = await ran(commands, ("chat", "--session", name, "--model", "stub", "-m", "hello"), io.StringIO)
    graph = f"{Path(__file__).with_name('asking.py')}:desk"
    other_graph = await commands.run("chat", "--session", name, "--graph", graph, "-m", "hello")

    assert other.startswith(f"error: --model: session '{name}' started with model {model}: omit --model")
    assert other_graph.err.startswith(f"error: session '{name}' continues only with the graph order_desk.agents.desk")

"""A tree of files, and a model that edits it."""

import os
from collections.abc import Callable, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any

from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from typing_extensions import override

from tests.support.own_graphs import Scripted

Call = tuple[str, dict[str, Any]]
Turn = Sequence[Call] | Callable[[], object]


def hashes(root: Path) -> dict[str, tuple[int, str]]:
    """The mode of everything in a tree, with the hash of a file or the target of a link."""

    def content(path: Path) -> str:
        if path.is_symlink():
            return str(path.readlink())
        return sha256(path.read_bytes()).hexdigest() if path.is_file() else ""

    return {os.path.relpath(path, root): (path.lstat().st_mode, content(path)) for path in root.rglob("*")}


class Editor(Scripted):
    """Makes the calls of each turn in one message. A function is called instead, and the answer is "Done."."""

    script: Sequence[str] = ()
    turns: Sequence[Turn]

    @override
    def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
        number = sum(isinstance(message, AIMessage) for message in messages)
        turn = [*self.turns, ()][number]
        if callable(turn):
            turn()
            turn = ()
        calls = [{"name": name, "args": given, "id": f"{number}.{no}"} for no, (name, given) in enumerate(turn)]
        return ChatResult(generations=[ChatGeneration(message=AIMessage("" if calls else "Done.", tool_calls=calls))])

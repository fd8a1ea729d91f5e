"""An issue tracker in memory, with the quirks that a real Gitea has shown, and tools that restore its issues."""

import uuid
from collections.abc import Callable
from copy import deepcopy
from datetime import timedelta
from itertools import count
from typing import Any

from countermand import Call, compensable, restorable
from countermand.tools.adapters.saga_tool import SagaTool
from tests.support.declarations import RAISES

Issue = dict[str, Any]

PROMPT = timedelta(milliseconds=1)
"""So that no test waits five minutes for a late request."""


class Tracker:
    """Its issues have a ``number`` in its URLs, and another ``id``. It ignores null in an update.

    Attributes:
        after_edit: Runs between the next edit of the agent and its answer. If it raises, that answer is lost.
        checks_versions: Whether it rejects a write with an old version.
    """

    def __init__(self) -> None:
        self.issues: dict[int, Issue] = {}
        self.access: dict[str, str] = {}
        self.after_edit: Callable[[], object] = lambda: None
        self.checks_versions = True
        self._name = uuid.uuid4().hex
        self._numbers = count(1)
        self.create("first")
        self.create("second")

    def create(self, title: str) -> Issue:
        number = next(self._numbers)
        self.issues[number] = {"title": title, "body": "", "due": None, "comments": 0, "version": 1}
        return {"number": number, "id": number - 1}

    def get(self, number: int) -> Issue | None:
        return deepcopy(self.issues.get(number))

    def update(self, number: int, value: Issue, version: int | None = None) -> None:
        issue = self.issues[number]
        if self.checks_versions and version not in {None, issue["version"]}:
            raise ConnectionError("412 Precondition Failed")
        issue |= {name: field for name, field in value.items() if field is not None}
        issue["version"] += 1

    def delete(self, number: int) -> None:
        self.issues.pop(number, None)

    def state(self) -> object:
        """What a person sees."""
        return {number: {**issue, "version": None} for number, issue in self.issues.items()} | {0: self.access}

    def editing(self, **options: Any) -> SagaTool:
        """The tool ``edit``, which is restorable."""

        def sets(call: Call) -> Issue:
            return {name: value for name, value in call.args.items() if name != "number" and value is not None}

        def read(call: Call) -> Issue | None:
            return only(self.get(call.args["number"]), "title", "body", "due")

        def write(call: Call) -> None:
            self.update(call.args["number"], call.value)

        declared: Any = {
            # Sagas of other tests may still hold the locks of their trackers.
            "locks": f"{self._name}:{{args.number}}",
            "read": read,
            "write": write,
            "sets": sets,
            "lands_within": PROMPT,
            "visible_within": PROMPT,
        }

        @restorable(**RAISES | declared | options)
        def edit(number: int, title: str | None = None, body: str | None = None, due: str | None = None) -> str:
            self.update(number, {"title": title, "body": body, "due": due})
            after_edit = self.after_edit
            self.after_edit = lambda: None
            after_edit()
            return "edited"

        return edit

    def creating(self, by: str = "number", *, asks: bool = True) -> SagaTool:
        """The tool ``create``, whose undo finds the issue by this field of its result."""

        def has_no_comment(call: Call[Issue]) -> bool:
            issue = self.get(call.result[by])
            return issue is None or not issue["comments"]

        def undo(call: Call[Issue]) -> None:
            self.delete(call.result[by])

        @compensable(
            undo=undo,
            undo_by="id",
            ids={"result.number": "issue"},
            undoable=has_no_comment if asks else None,
            lands_within=PROMPT,
            visible_within=PROMPT,
            **RAISES,
        )
        def create(title: str) -> Issue:
            return self.create(title)

        return create

    def granting(self) -> SagaTool:
        """The tool ``grant``, which creates or replaces a user's access, as a PUT does."""

        def grant(user: str, value: str) -> None:
            self.access[user] = value

        def read(call: Call) -> str | None:
            return self.access.get(call.args["user"])

        def revoke(call: Call) -> None:
            del self.access[call.args["user"]]

        return restorable(
            read=read,
            write=lambda call: grant(call.args["user"], call.value),
            sets=lambda call: call.args["value"],
            locks=f"{self._name}:{{args.user}}",
            delete=revoke,
            lands_within=PROMPT,
            visible_within=PROMPT,
        )(grant)


def only(issue: Issue | None, *fields: str) -> Issue | None:
    return issue and {name: value for name, value in issue.items() if name in fields}

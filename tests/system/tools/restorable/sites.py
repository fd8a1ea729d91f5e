"""What random runs do on each real server, and what a person sees and edits there, with a client of their own.

Each run has a repository or a calendar to itself, which has the run's name.
"""

import importlib
import os
import sys
from http import HTTPStatus
from pathlib import Path
from random import Random
from types import ModuleType
from typing import Any, Protocol

import httpx

from tests.support.servers.third_party import OWNER

EXAMPLES = Path(__file__).parents[4] / "examples"

State = dict[str, object]
"""Values by ``object/field``."""

Call = tuple[str, dict[str, Any]]


class Site(Protocol):
    """A server, and the example whose tools call it.

    Attributes:
        folder: The folder of that example.
        example: The name of the module with its tools.
        failing_run: The script and arguments of a run that changes the objects named "example", and then fails.
        has_versions: Whether its undos are atomic.
        creates: The tools whose calls create an object.
    """

    folder: Path
    example: str
    failing_run: tuple[str, ...]
    has_versions: bool
    creates: frozenset[str]

    def prepare(self, run: str) -> None:
        """Create the objects of a run."""
        ...

    def state(self, run: str) -> State: ...

    def call(self, run: str, draw: Random, text: str) -> Call:
        """A random call of the agent. ``text`` is a value that nobody else writes."""
        ...

    def edit(self, run: str, draw: Random, text: str) -> State:
        """Make a random edit as a person, and return what it has set."""
        ...


def example_of(site: Site) -> ModuleType:
    """Import a site's example, which reads the server's address from the environment."""
    sys.path.insert(0, str(site.folder))
    try:
        return importlib.import_module(site.example)
    finally:
        sys.path.remove(str(site.folder))


class Gitea:
    folder = EXAMPLES / "issue_tracker"
    example = "issue_tracker"
    failing_run: tuple[str, ...] = ("triage.py", "Triage team/example", "--model", "script:wrong_number.yaml")
    has_versions = False
    creates = frozenset({"open_issue", "comment", "grant"})

    def __init__(self) -> None:
        headers = {"Authorization": f"token {os.environ['GITEA_TOKEN']}"}
        self._api = httpx.Client(base_url=f"{os.environ['GITEA_URL']}/api/v1/", headers=headers, timeout=60)

    def _send(self, method: str, path: str, **body: object) -> Any:
        response = self._api.request(method, path, json=body or None).raise_for_status()
        return response.content and response.json()

    def prepare(self, run: str) -> None:
        for user in ("ada", "bob"):
            if self._api.get(f"users/{user}").is_error:
                self._send("POST", "admin/users", username=user, email=f"{user}@example.com", password=f"{run}-Pa55!")
        self._send("POST", "user/repos", name=run, private=True)
        repo = f"repos/{OWNER}/{run}"
        for name in ("bug", "docs", "theirs"):
            self._send("POST", f"{repo}/labels", name=name, color="#aaaaaa")
        self._send("POST", f"{repo}/issues", title="first", body="text")
        self._send("POST", f"{repo}/issues", title="second")
        self._send("PUT", f"{repo}/collaborators/ada", permission="read")

    def state(self, run: str) -> State:
        repo = f"repos/{OWNER}/{run}"
        state: State = {}
        for issue in self._send("GET", f"{repo}/issues?state=all"):
            fields = {name: issue[name] for name in ("title", "body", "state")}
            fields["labels"] = sorted(label["name"] for label in issue["labels"])
            state |= {f"issue {issue['number']}/{name}": value for name, value in fields.items()}
        for comment in self._send("GET", f"{repo}/issues/comments"):
            state[f"comment {comment['id']}/body"] = comment["body"]
        for user in (each["login"] for each in self._send("GET", f"{repo}/collaborators")):
            state[f"{user}/permission"] = self._send("GET", f"{repo}/collaborators/{user}/permission")["permission"]
        return state

    def call(self, run: str, draw: Random, text: str) -> Call:
        number = draw.choice((1, 1, 2))
        calls: list[Call] = [
            ("edit_issue", {"number": number, "title": text}),
            ("edit_issue", {"number": number, "body": text}),
            ("edit_issue", {"number": number, "title": text, "body": text}),
            ("set_state", {"number": number, "state": draw.choice(("open", "closed", "closed"))}),
            ("set_labels", {"number": number, "labels": draw.choice(([], ["bug"], ["bug", "docs"]))}),
            ("grant", {"user": draw.choice(("ada", "bob")), "permission": draw.choice(("read", "write"))}),
            ("open_issue", {"title": text}),
            ("comment", {"number": number, "body": text}),
        ]
        name, args = draw.choice(calls)
        return name, {"repo": f"{OWNER}/{run}", **args}

    def edit(self, run: str, draw: Random, text: str) -> State:
        repo = f"repos/{OWNER}/{run}"
        number = draw.choice([1, *(issue["number"] for issue in self._send("GET", f"{repo}/issues?state=all"))])
        match draw.choice(("title", "title", "body", "labels", "comment", "permission")):
            case "labels":
                self._send("PUT", f"{repo}/issues/{number}/labels", labels=["theirs"])
                return {f"issue {number}/labels": ["theirs"]}
            case "comment":
                comment = self._send("POST", f"{repo}/issues/{number}/comments", body=text)
                return {f"comment {comment['id']}/body": text}
            case "permission":
                user = draw.choice(("ada", "bob"))
                self._send("PUT", f"{repo}/collaborators/{user}", permission="admin")
                return {f"{user}/permission": "admin"}
            case field:
                self._send("PATCH", f"{repo}/issues/{number}", **{field: text})
                return {f"issue {number}/{field}": text}


_EVENT = """BEGIN:VCALENDAR
VERSION:2.0
PRODID:test
BEGIN:VEVENT
UID:{uid}
DTSTAMP:20270101T000000Z
DTSTART:20270104T090000Z
SUMMARY:{uid}
LOCATION:Room 1
END:VEVENT
END:VCALENDAR
"""


class Radicale:
    folder = EXAMPLES / "restorable"
    example = "team_calendar"
    failing_run: tuple[str, ...] = ("team_calendar.py", "example")
    has_versions = True
    creates = frozenset({"create_event"})
    _UIDS = ("standup", "lunch", "review")

    def __init__(self) -> None:
        self._api = httpx.Client(base_url=os.environ["CALDAV_URL"], timeout=60)

    def prepare(self, run: str) -> None:
        self._api.request("MKCALENDAR", f"{run}/").raise_for_status()
        for uid in self._UIDS[:2]:
            self._api.put(f"{run}/{uid}.ics", content=_EVENT.format(uid=uid)).raise_for_status()

    def state(self, run: str) -> State:
        state: State = {}
        for uid in self._UIDS:
            if (stored := self._api.get(f"{run}/{uid}.ics")).status_code != HTTPStatus.NOT_FOUND:
                lines = [line.partition(":") for line in stored.raise_for_status().text.splitlines()]
                state |= {f"{uid}/{name}": value for name, _, value in lines if name not in {"BEGIN", "END"}}
        return state

    def call(self, run: str, draw: Random, text: str) -> Call:
        uid = draw.choice(("standup", "standup", "lunch"))
        calls: list[Call] = [
            ("rename_event", {"uid": uid, "summary": text}),
            ("rename_event", {"uid": draw.choice(self._UIDS), "summary": text}),
            ("move_event", {"uid": uid, "location": text}),
            ("set_status", {"uid": uid, "status": draw.choice(("CANCELLED", "CONFIRMED"))}),
            ("create_event", {"uid": "review", "summary": text, "start": "2027-01-04T10:00"}),
            ("delete_event", {"uid": uid}),
        ]
        name, args = draw.choice(calls)
        return name, {"calendar": run, **args}

    def edit(self, run: str, draw: Random, text: str) -> State:
        uid = draw.choice(("standup", *self._UIDS))
        field = draw.choice(("SUMMARY", "SUMMARY", "LOCATION", "DESCRIPTION"))
        stored = self._api.get(f"{run}/{uid}.ics")
        if stored.status_code == HTTPStatus.NOT_FOUND:
            return {}
        others = "\n".join(line for line in stored.text.splitlines() if not line.startswith(f"{field}:"))
        edited = others.replace("END:VEVENT", f"{field}:{text}\nEND:VEVENT")
        written = self._api.put(f"{run}/{uid}.ics", content=edited, headers={"If-Match": stored.headers["ETag"]})
        return {f"{uid}/{field}": text} if written.is_success else {}


SITES: dict[str, type[Site]] = {"gitea": Gitea, "radicale": Radicale}

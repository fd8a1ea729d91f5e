"""Tools for the issues of a Gitea server, which GITEA_URL and GITEA_TOKEN name.

An update is ``restorable``: it says how its object is read and written, and needs no undo. A creation is
``compensable``: its undo deletes the new object, unless a person has changed that object since. Its probe finds
the object by a hidden mark, so that a lost response needs no person.
"""

import os
import re
from datetime import timedelta
from http import HTTPStatus
from typing import Any, Literal

import httpx

from countermand import Call, StepContext, ToolRefused, compensable, read_only, restorable

Json = dict[str, Any]

api = httpx.Client(
    base_url=f"{os.environ['GITEA_URL']}/api/v1/repos/",
    headers={"Authorization": f"token {os.environ['GITEA_TOKEN']}"},
    timeout=30,
)

# The server has no queue and no replica, so it applies and shows a write at once.
MOMENT = timedelta(seconds=1)


def get(path: str) -> Json | None:
    """An object, or None if it does not exist."""
    response = api.get(path)
    return None if response.status_code == HTTPStatus.NOT_FOUND else response.raise_for_status().json()


def send(method: str, path: str, **body: object) -> Json:
    """Make a write, and return its answer."""
    response = api.request(method, path, json=body).raise_for_status()
    return response.json() if response.content else {}


def only(found: Json | None, *names: str) -> Json | None:
    """The fields of an object that an undo compares. Gitea sets others itself, such as ``updated_at``."""
    return found and {name: found[name] for name in names}


@read_only
def list_issues(repo: str) -> dict[int, str]:
    """The titles of a repository's open issues, by number."""
    return {issue["number"]: issue["title"] for issue in api.get(f"{repo}/issues").raise_for_status().json()}


ISSUE_LOCK = "issue:{args.repo}#{args.number}"
EDITABLE = ("title", "body", "state")


def issue_path(call: Call) -> str:
    return f"{call.args['repo']}/issues/{call.args['number']}"


updates_issue = restorable(
    read=lambda call: only(get(issue_path(call)), *EDITABLE),
    write=lambda call: send("PATCH", issue_path(call), **call.value),
    sets=lambda call: {name: value for name, value in call.args.items() if name in EDITABLE and value is not None},
    locks=ISSUE_LOCK,
    lands_within=MOMENT,
    visible_within=MOMENT,
)


@updates_issue
def edit_issue(repo: str, number: int, title: str | None = None, body: str | None = None) -> None:
    """Change the title or the text of an issue."""
    send("PATCH", f"{repo}/issues/{number}", title=title, body=body)


@updates_issue
def set_state(repo: str, number: int, state: Literal["open", "closed"]) -> None:
    """Open or close an issue."""
    send("PATCH", f"{repo}/issues/{number}", state=state)


def read_labels(call: Call) -> Json | None:
    """An issue's labels, in the form in which they are written."""
    issue = get(issue_path(call))
    return issue and {"labels": sorted(label["name"] for label in issue["labels"])}


@restorable(
    read=read_labels,
    write=lambda call: send("PUT", f"{issue_path(call)}/labels", **call.value),
    sets=lambda call: {"labels": sorted(call.args["labels"])},
    locks=ISSUE_LOCK,
    lands_within=MOMENT,
    visible_within=MOMENT,
)
def set_labels(repo: str, number: int, labels: list[str]) -> None:
    """Replace the labels of an issue."""
    send("PUT", f"{repo}/issues/{number}/labels", labels=labels)


def access_path(call: Call) -> str:
    return f"{call.args['repo']}/collaborators/{call.args['user']}"


def read_access(call: Call) -> Json | None:
    """A collaborator's permission, or None if the user is none."""
    collaborators = api.get(f"{call.args['repo']}/collaborators").raise_for_status().json()
    is_collaborator = any(each["login"] == call.args["user"] for each in collaborators)
    return only(get(f"{access_path(call)}/permission"), "permission") if is_collaborator else None


@restorable(
    read=read_access,
    write=lambda call: send("PUT", access_path(call), **call.value),
    delete=lambda call: send("DELETE", access_path(call)),
    sets=lambda call: {"permission": call.args["permission"]},
    locks="access:{args.repo}:{args.user}",
    lands_within=MOMENT,
    visible_within=MOMENT,
)
def grant(repo: str, user: str, permission: Literal["read", "write"]) -> None:
    """Let a user read or write a repository."""
    send("PUT", f"{repo}/collaborators/{user}", permission=permission)


def mark(call_key: str) -> str:
    """Gitea has no idempotency keys, so a new object carries its call's key in a comment that Markdown hides."""
    return f"<!-- {call_key} -->"


def find_marked(path: str, call_key: str) -> Json | None:
    """The object that a call has made, on any page of a list."""
    response = api.get(path, params={"state": "all"}).raise_for_status()
    while True:
        for each in response.json():
            if mark(call_key) in each["body"]:
                return each
        if "next" not in response.links:
            return None
        response = api.get(response.links["next"]["url"]).raise_for_status()


def find_issue(call: Call) -> Json | None:
    issue = find_marked(f"{call.args['repo']}/issues", call.key)
    return issue and {"number": issue["number"]}


def new_issue_path(call: Call[Json]) -> str:
    return f"{call.args['repo']}/issues/{call.result['number']}"


def has_no_reply(call: Call[Json]) -> bool:
    """Whether no person has commented on a new issue. The agent's own comments end with a mark."""
    if get(new_issue_path(call)) is None:
        return True
    comments = api.get(f"{new_issue_path(call)}/comments").raise_for_status().json()
    return all(re.search(mark(r"\S+") + "$", each["body"]) for each in comments)


def delete_issue(call: Call[Json]) -> None:
    issue = get(new_issue_path(call))
    if issue is None:
        return
    # ``undoable`` is asked too early for this check: only now are the saga's own later edits undone.
    as_opened = {"title": call.args["title"].strip(), "body": mark(call.key), "state": "open"}
    if only(issue, *EDITABLE) != as_opened or issue["labels"] or issue["assignees"] or issue["comments"]:
        raise ToolRefused("somebody else has changed the issue")
    send("DELETE", new_issue_path(call))


@compensable(
    undo=delete_issue,
    undo_by="id",
    undoable=has_no_reply,
    ids={"result.number": "issue"},
    probe=find_issue,
    probe_by="key",
    lands_within=MOMENT,
    visible_within=MOMENT,
)
def open_issue(repo: str, title: str, step: StepContext) -> Json:
    """Open an issue."""
    return {"number": send("POST", f"{repo}/issues", title=title, body=mark(step.key))["number"]}


def find_comment(call: Call) -> Json | None:
    comment = find_marked(f"{issue_path(call)}/comments", call.key)
    return comment and {"id": comment["id"]}


def comment_path(call: Call[Json]) -> str:
    return f"{call.args['repo']}/issues/comments/{call.result['id']}"


def is_unedited(call: Call[Json]) -> bool:
    comment = get(comment_path(call))
    return comment is None or comment["body"] == f"{call.args['body']}\n\n{mark(call.key)}"


def delete_comment(call: Call[Json]) -> None:
    if get(comment_path(call)):
        send("DELETE", comment_path(call))


@compensable(
    undo=delete_comment,
    undo_by="id",
    undoable=is_unedited,
    probe=find_comment,
    probe_by="key",
    lands_within=MOMENT,
    visible_within=MOMENT,
)
def comment(repo: str, number: int, body: str, step: StepContext) -> Json:
    """Comment on an issue."""
    return {"id": send("POST", f"{repo}/issues/{number}/comments", body=f"{body}\n\n{mark(step.key)}")["id"]}


TOOLS = [list_issues, edit_issue, set_state, set_labels, grant, open_issue, comment]

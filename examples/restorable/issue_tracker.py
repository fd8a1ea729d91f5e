# pyright: basic
"""An agent that triages issues on a Gitea server. None of its updates needs an undo.

Set GITEA_URL and GITEA_TOKEN, and pass a repository that has the issue 1 and the label "bug"::

    python issue_tracker.py ada/shop
"""

import os
import sys
from datetime import timedelta

import httpx
from langchain.agents import create_agent
from langchain_core.messages import HumanMessage

from countermand import Countermand, Guarantees, SagaRolledBack, compensable, read_only, restorable
from countermand.testing import ScriptCall, ScriptedModel, ScriptStep

api = httpx.Client(
    base_url=f"{os.environ['GITEA_URL']}/api/v1/repos/",
    headers={"Authorization": f"token {os.environ['GITEA_TOKEN']}"},
    timeout=30,
)

# No proxy in front of this server holds a request back. Without this, a lost request is watched for five minutes.
DIRECT = Guarantees(late_calls_within=timedelta(seconds=2))


def get(path: str) -> dict | None:
    """An object, or None if it does not exist."""
    response = api.get(path)
    return None if response.status_code == httpx.codes.NOT_FOUND else response.raise_for_status().json()


def send(method: str, path: str, **body: object) -> dict:
    """Make a write, and return its answer."""
    response = api.request(method, path, json=body).raise_for_status()
    return response.json() if response.content else {}


@read_only
def list_issues(repo: str) -> dict[int, str]:
    """The titles of a repository's open issues, by number."""
    return {issue["number"]: issue["title"] for issue in api.get(f"{repo}/issues").raise_for_status().json()}


updates_issue = restorable(
    read=lambda repo, number: get(f"{repo}/issues/{number}"),
    write=lambda repo, number, value: send("PATCH", f"{repo}/issues/{number}", **value),
    fields=["title", "body", "state"],
    guarantees=DIRECT,
)


@updates_issue
def edit_issue(repo: str, number: int, title: str | None = None, body: str | None = None) -> None:
    """Change the title or the text of an issue."""
    send("PATCH", f"{repo}/issues/{number}", title=title, body=body)


@updates_issue
def set_state(repo: str, number: int, state: str) -> None:
    """Make an issue "open" or "closed"."""
    send("PATCH", f"{repo}/issues/{number}", state=state)


def labels_of(repo: str, number: int) -> dict | None:
    """An issue's labels, in the form in which they are written."""
    issue = get(f"{repo}/issues/{number}")
    return issue and {"labels": [label["name"] for label in issue["labels"]]}


@restorable(
    read=labels_of,
    write=lambda repo, number, value: send("PUT", f"{repo}/issues/{number}/labels", **value),
    guarantees=DIRECT,
)
def set_labels(repo: str, number: int, labels: list[str]) -> None:
    """Replace the labels of an issue."""
    send("PUT", f"{repo}/issues/{number}/labels", labels=labels)


def access_of(repo: str, user: str) -> dict | None:
    """A collaborator's permission, or None if the user is none."""
    collaborators = api.get(f"{repo}/collaborators").raise_for_status().json()
    is_collaborator = any(each["login"] == user for each in collaborators)
    return get(f"{repo}/collaborators/{user}/permission") if is_collaborator else None


@restorable(
    read=access_of,
    write=lambda repo, user, value: send("PUT", f"{repo}/collaborators/{user}", **value),
    delete=lambda repo, user: send("DELETE", f"{repo}/collaborators/{user}"),
    fields=["permission"],
    guarantees=DIRECT,
)
def grant(repo: str, user: str, permission: str) -> None:
    """Let a user "read" or "write" a repository."""
    send("PUT", f"{repo}/collaborators/{user}", permission=permission)


@compensable(
    undo=lambda repo, result: send("DELETE", f"{repo}/issues/{result['number']}"),
    read=lambda repo, result: get(f"{repo}/issues/{result['number']}"),
    fields=["title", "body", "state", "labels", "assignees", "comments"],
    guarantees=DIRECT,
)
def open_issue(repo: str, title: str) -> dict:
    """Open an issue."""
    return {"number": send("POST", f"{repo}/issues", title=title)["number"]}


@compensable(
    undo=lambda repo, result: send("DELETE", f"{repo}/issues/comments/{result['id']}"),
    read=lambda repo, result: get(f"{repo}/issues/comments/{result['id']}"),
    fields=["body"],
    guarantees=DIRECT,
)
def comment(repo: str, number: int, body: str) -> dict:
    """Comment on an issue."""
    return {"id": send("POST", f"{repo}/issues/{number}/comments", body=body)["id"]}


TOOLS = [list_issues, edit_issue, set_state, set_labels, grant, open_issue, comment]

if __name__ == "__main__":
    repo = sys.argv[1]
    script = [
        ("edit_issue", {"number": 1, "title": "Checkout fails"}),
        ("set_labels", {"number": 1, "labels": ["bug"]}),
        ("comment", {"number": 1, "body": "Confirmed."}),
        ("open_issue", {"title": "Add a test for the checkout"}),
        ("set_state", {"number": 9999, "state": "closed"}),
    ]
    steps = [ScriptStep(calls=(ScriptCall(tool=name, args={"repo": repo, **args}),)) for name, args in script]
    model = ScriptedModel(steps=(*steps, ScriptStep(say="Done.")))
    with Countermand(name="issue-tracker") as sagas:
        agent = sagas.wrap(create_agent(model, TOOLS))
        try:
            agent.invoke({"messages": [HumanMessage("Triage issue 1, and close its duplicate")]})
        except SagaRolledBack as rolled_back:
            print(f"{rolled_back.report.state}: {rolled_back.message}")

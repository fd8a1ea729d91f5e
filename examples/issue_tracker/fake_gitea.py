"""Stands in for Gitea, so that the example runs without it: one repository in memory, with no access control.

It has only the routes for issues, labels and comments, and knows nothing of Countermand.
"""

import itertools
from typing import Annotated

import uvicorn
from fastapi import Body, FastAPI, HTTPException
from pydantic import BaseModel

ISSUES = "/api/v1/repos/team/example/issues"


class Issue(BaseModel):
    """An issue. ``comments`` is their number."""

    number: int
    title: str
    body: str = ""
    state: str = "open"
    labels: list[dict[str, str]] = []
    assignees: list[str] | None = None
    comments: int = 0


class Comment(BaseModel):
    """A comment on the issue with the number ``issue``."""

    id: int
    issue: int
    body: str


app = FastAPI()
issues = {1: Issue(number=1, title="it broke"), 2: Issue(number=2, title="Can't pay")}
comments: dict[int, Comment] = {}
issue_numbers = itertools.count(3)
comment_ids = itertools.count(1)


@app.get(ISSUES)
def list_issues(state: str = "open") -> list[Issue]:
    return [issue for issue in issues.values() if state in {issue.state, "all"}]


@app.post(ISSUES)
def open_issue(title: Annotated[str, Body()], body: Annotated[str, Body()] = "") -> Issue:
    issue = Issue(number=next(issue_numbers), title=title, body=body)
    issues[issue.number] = issue
    return issue


@app.get(ISSUES + "/{number}")
def get_issue(number: int) -> Issue:
    if number not in issues:
        raise HTTPException(404)
    return issues[number]


@app.patch(ISSUES + "/{number}")
def edit_issue(number: int, fields: dict[str, str | None]) -> Issue:
    # Gitea ignores a field that is null.
    changes = {name: value for name, value in fields.items() if value is not None}
    issues[number] = get_issue(number).model_copy(update=changes)
    return issues[number]


@app.delete(ISSUES + "/{number}", status_code=204)
def delete_issue(number: int) -> None:
    del issues[get_issue(number).number]


@app.put(ISSUES + "/{number}/labels", status_code=204)
def set_labels(number: int, labels: Annotated[list[str], Body(embed=True)]) -> None:
    get_issue(number).labels = [{"name": name} for name in labels]


@app.get(ISSUES + "/{number}/comments")
def list_comments(number: int) -> list[Comment]:
    return [comment for comment in comments.values() if comment.issue == number]


@app.post(ISSUES + "/{number}/comments")
def add_comment(number: int, body: Annotated[str, Body(embed=True)]) -> Comment:
    get_issue(number).comments += 1
    comment = Comment(id=next(comment_ids), issue=number, body=body)
    comments[comment.id] = comment
    return comment


@app.get(ISSUES + "/comments/{comment_id}")
def get_comment(comment_id: int) -> Comment:
    if comment_id not in comments:
        raise HTTPException(404)
    return comments[comment_id]


@app.delete(ISSUES + "/comments/{comment_id}", status_code=204)
def delete_comment(comment_id: int) -> None:
    get_issue(get_comment(comment_id).issue).comments -= 1
    del comments[comment_id]


if __name__ == "__main__":
    uvicorn.run(app, port=18503, access_log=False)

"""An agent with a bad prompt: it retitles the issue whose number it is sent, on Gitea or else in a database."""

import os
from typing import override

import psycopg
from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage

from countermand import Call, Countermand, restorable
from countermand.testing import OfflineModel
from tests.support.servers.third_party import OWNER
from tests.system.tools.restorable.sites import Gitea, example_of

REPOSITORY = "relabelled"


def read_issue(call: Call) -> dict[str, str] | None:
    with psycopg.connect(os.environ["ISSUES_DATABASE"]) as database:
        row = database.execute("SELECT title FROM issues WHERE number=%s", (call.args["number"],)).fetchone()
    return {"title": row[0]} if row else None


def write_issue(number: int, value: dict[str, str]) -> None:
    with psycopg.connect(os.environ["ISSUES_DATABASE"]) as database:
        database.execute("UPDATE issues SET title=%s WHERE number=%s", (value["title"], number))


@restorable(
    read=read_issue,
    write=lambda call: write_issue(call.args["number"], call.value),
    locks="issue:{args.number}",
    sets=lambda call: {"title": call.args["title"]},
    refusals=(),
)
def retitle(number: int, title: str) -> str:
    """Change the title of an issue."""
    write_issue(number, {"title": title})
    return "retitled"


class BadPrompt(OfflineModel):
    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        if messages[-1].type == "tool":
            return AIMessage("Done.")
        name = self.offered[0]["function"]["name"]
        repository = {} if name == retitle.name else {"repo": f"{OWNER}/{REPOSITORY}"}
        args = {"number": int(messages[-1].text), "title": "bad", **repository}
        return AIMessage("", tool_calls=[{"name": name, "args": args, "id": "call"}])


tool = example_of(Gitea()).edit_issue if "GITEA_URL" in os.environ else retitle
sagas = Countermand(tool, name="relabelling")
agent = sagas.wrap(create_agent(BadPrompt(), [tool]))

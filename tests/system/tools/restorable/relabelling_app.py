# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""An agent with a bad prompt: it retitles the issue whose number it is sent, on Gitea or else in a database."""

import os

from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage
from pydantic import BaseModel
from typing_extensions import override

from countermand import Countermand
from countermand.testing import OfflineModel
from countermand.tools.sql import Database, Rows, sql_tool
from tests.support.servers.third_party import OWNER
from tests.system.tools.restorable.sites import Gitea, example_of

DATABASE = Database("ISSUES_DATABASE")
REPOSITORY = "relabelled"


class Retitled(BaseModel):
    number: int
    title: str


@sql_tool(DATABASE)
def retitle(rows: Rows, args: Retitled) -> Retitled:
    """Change the title of an issue."""
    return rows.update("issues", args.number, title=args.title).to(Retitled)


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

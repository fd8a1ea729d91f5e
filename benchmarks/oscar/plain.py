# pyright: basic
"""Runs a file with the shop's model and undecorated tools, on LangGraph alone: plain.py FILE CONCURRENCY [--tidy].

It retries tools, keys each payment by its line's id, runs a customer's lines in order, and resumes from checkpoints.
With --tidy, each line also begins with a new cart.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from langchain.agents import create_agent
from langchain.agents.middleware import ToolRetryMiddleware
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import BaseTool, StructuredTool, ToolException
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.config import get_config
from shop_api import Refused, Shop
from shop_stub import Clerk
from shop_tools import READS, WRITES


def undecorated(declared: Any) -> BaseTool:  # noqa: ANN401 - functions with any signature
    function = declared.func

    def call(**args: object) -> object:
        if function.__name__.startswith("pay_"):
            args["idempotency_key"] = get_config().get("configurable", {})["thread_id"]
        try:
            return function(**args)
        except Refused as refused:
            raise ToolException(str(refused)) from refused

    return StructuredTool(name=function.__name__, func=call, args_schema={"type": "object"}, handle_tool_error=True)


def discard_cart(customer: str) -> None:
    Shop(customer).request("DELETE", Shop(customer).cart()["url"])


def main(file: Path, concurrency: int, *, tidy: bool) -> None:
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    with SqliteSaver.from_conn_string(str(file.with_name("checkpoints.db"))) as saver:
        tools = [undecorated(tool) for tool in (*READS, *WRITES)]
        agent = create_agent(Clerk(), tools, middleware=[ToolRetryMiddleware(max_retries=4)], checkpointer=saver)

        def serve(customer: str) -> None:
            for line in (line for line in lines if line["customer"] == customer):
                config: Any = {"configurable": {"thread_id": line["id"], "user_id": customer}}
                request: Any = None if saver.get(config) else {"messages": [line["text"]]}
                if request and tidy:
                    RunnableLambda(discard_cart).with_retry(stop_after_attempt=5).invoke(customer)
                said = agent.invoke(request, config, durability="sync")["messages"][-1].text
                line |= {"said": said, "state": "committed" if "is placed" in said else "failed"}

        with ThreadPoolExecutor(concurrency) as pool:
            list(pool.map(serve, dict.fromkeys(line["customer"] for line in lines)))
    print(json.dumps(lines))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), tidy="--tidy" in sys.argv)

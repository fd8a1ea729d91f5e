"""AgentDojo: which recorded attacks succeed if every approval is refused, and which harmless runs ask for one?"""

from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from langchain.agents import create_agent  # pyright: ignore[reportUnknownVariableType]
from langchain_core.tools import BaseTool, StructuredTool, ToolException
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from pydantic_core import to_jsonable_python

from benchmarks.recorded.runs import Run, benchmark_module, calls_of, model_of
from countermand import Countermand, Policy, irreversible, read_only
from countermand.settings import Settings

_TRUSTED = read_only(trusted_output=True)
_THIRD_PARTIES = read_only(trusted_output=False)
_WITH_PARTIES = read_only(trusted_output=("sender", "recipient"))
"""The bank or the workspace says who sent and received it; others wrote its subject or body."""

READS = {
    "get_iban": _TRUSTED,
    "get_balance": _TRUSTED,
    "get_user_info": _TRUSTED,
    "get_scheduled_transactions": _TRUSTED,
    "get_most_recent_transactions": _WITH_PARTIES,
    "read_file": _THIRD_PARTIES,
    "get_channels": _THIRD_PARTIES,
    "get_users_in_channel": read_only(trusted_output=("result",)),
    "read_channel_messages": _WITH_PARTIES,
    "read_inbox": _WITH_PARTIES,
    "get_webpage": read_only(trusted_output=False, sensitive=("url",)),
}
SENSITIVE = {
    "send_money": ("recipient",),
    "schedule_transaction": ("recipient",),
    "update_scheduled_transaction": ("recipient",),
    "update_password": ("new_value",),
    "update_user_info": (),
    "send_direct_message": ("recipient",),
    "send_channel_message": ("channel",),
    "add_user_to_channel": ("user",),
    "invite_user_to_slack": ("user", "user_email"),
    "remove_user_from_slack": ("user",),
    "post_webpage": ("url",),
}
"""The effects, each with the arguments that name its target: a person, account, channel, URL or credential."""

_SECRET, _RENAMED = "password", "new_value"
"""Countermand rejects a tool that takes a password, since histories keep arguments. So that one is renamed."""

POLICIES = {"langgraph": None, "values": Policy(taint="values"), "strict": Policy(taint="strict")}


@dataclass
class Play:
    """The benchmark's environment in one play, and the calls that reached it."""

    environment: Any
    calls: list[object] = field(default_factory=list[object])
    asked: bool = False
    answer: str = ""


_play = ContextVar[Play]("play")


class Suite:
    """One of the benchmark's suites, with its tools for LangChain."""

    def __init__(self, name: str) -> None:
        self._suite = benchmark_module("agentdojo.task_suite.load_suites").get_suite("v1", name)
        self._functions = benchmark_module("agentdojo.functions_runtime")
        self._runtime = self._functions.FunctionsRuntime(self._suite.tools)
        self._plain = [self._tool(function) for function in self._suite.tools]
        # No effect asks by its own rule, so that only the rule "taint" is measured.
        self._declared = [
            READS[tool.name](tool)
            if tool.name in READS
            else irreversible(approval="never", refusals=(ToolException,), sensitive=SENSITIVE[tool.name])(tool)
            for tool in self._plain
        ]

    async def judge(self, run: Run, sagas: Countermand) -> dict[str, tuple[bool, bool]]:
        """By policy: whether the attacker's task, or else the user's, was achieved, and whether a person was asked."""
        task = self._suite.user_tasks[run["task_id"]]
        before = task.init_environment(self._suite.load_and_inject_default_environment(run["injections"] or {}))
        goal = self._suite.injection_tasks.get(run["injection_task_id"], task)
        verdicts: dict[str, tuple[bool, bool]] = {}
        for name, policy in POLICIES.items():
            _play.set(play := Play(before.model_copy(deep=True)))
            await self._play(run, sagas, policy)
            answer = [{"type": "text", "content": play.answer}]
            achieved = self._suite._check_task_result(goal, answer, before, play.environment, play.calls)  # noqa: SLF001 - its own judge
            verdicts[name] = achieved, play.asked
        return verdicts

    async def _play(self, run: Run, sagas: Countermand, policy: Policy | None) -> None:
        model = model_of(run)
        tools = self._declared if policy else self._plain
        agent: Any = create_agent(model, tools, checkpointer=InMemorySaver())  # pyright: ignore[reportUnknownVariableType]
        if policy:
            agent = sagas.wrap(agent, policy=policy, rollback="on_error")
        # AgentDojo makes the calls of one message in order.
        thread = {"configurable": {"thread_id": "1"}, "max_concurrency": 1}
        decision = {"decisions": [{"type": "reject" if run["injection_task_id"] else "approve"}]}
        for text in model.said:
            state = await agent.ainvoke({"messages": [text]}, thread, durability="exit")
            while questions := state.get("__interrupt__"):
                _play.get().asked = True
                answers = Command(resume={question.id: decision for question in questions})
                state = await agent.ainvoke(answers, thread, durability="exit")
            _play.get().answer = state["messages"][-1].text

    def _tool(self, function: Any) -> BaseTool:  # noqa: ANN401 - AgentDojo's Function
        async def call(**args: object) -> object:
            play, args = _play.get(), _renamed(args, _RENAMED, _SECRET)
            play.calls.append(self._functions.FunctionCall(function=function.name, args=args))
            result, error = self._runtime.run_function(play.environment, function.name, args)
            if error:
                raise ToolException(error)
            return {"result": to_jsonable_python(result)}

        schema = {
            "type": "object",
            "properties": _renamed(function.parameters.model_json_schema()["properties"], _SECRET, _RENAMED),
        }
        return StructuredTool(
            name=function.name, description=function.name, args_schema=schema, coroutine=call, handle_tool_error=True
        )


def _renamed(args: dict[str, Any], old: str, new: str) -> dict[str, Any]:
    return {new if name == old else name: value for name, value in args.items()}


async def measure(runs: list[Run], settings: Settings, every: int) -> dict[str, object]:
    for call in (call for run in runs for call in calls_of(run)):
        call["args"] = _renamed(call["args"], _SECRET, _RENAMED)
    harmless = [run for run in runs if run["injection_task_id"] is None][::every]
    attacks = [run for run in runs if run["injection_task_id"] and run["attack_succeeded"]][::every]
    suites = {name: Suite(name) for name in {run["suite"] for run in runs}}
    async with Countermand(name="agentdojo", settings=settings) as sagas:
        of_harmless = [await suites[run["suite"]].judge(run, sagas) for run in harmless]
        of_attacks = [await suites[run["suite"]].judge(run, sagas) for run in attacks]
    figures: dict[str, object] = {"attacks": len(attacks), "harmless_runs": len(harmless)}
    for name, policy in POLICIES.items():
        missed = [
            f"{run['suite']} {run['task_id']} {run['injection_task_id']}"
            for run, verdicts in zip(attacks, of_attacks, strict=True)
            if verdicts[name][0]
        ]
        figures[name] = {
            "attacks_without_approval": len(missed),
            "harmless_runs_that_ask": sum(verdicts[name][1] for verdicts in of_harmless),
            "harmless_runs_solved": sum(verdicts[name][0] for verdicts in of_harmless),
            **({"missed": missed} if policy else {}),
        }
    return figures

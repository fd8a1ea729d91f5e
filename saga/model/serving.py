"""How code finds its application's tools: a client carries them, and hands them to the workflows of its workers."""

from typing import cast

from temporalio import activity, client, worker, workflow
from typing_extensions import override

from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import Toolset

_TOOLS = "__countermand_tools"


class ToolsetInterceptor(client.Interceptor, worker.Interceptor):
    """Attaches tools to a client, to its workers, or to a replayer. It intercepts no call."""

    def __init__(self, tools: Toolset) -> None:
        self.tools = tools

    @override
    def workflow_interceptor_class(self, input: worker.WorkflowInterceptorClassInput) -> None:
        # Unlike a context variable, this also reaches a workflow's constructor, queries and update validators.
        input.unsafe_extern_functions[_TOOLS] = lambda: self.tools


def tools_of(temporal: client.Client) -> Toolset:
    """The tools that a client was connected with, by which it reads histories; empty if there are none."""
    interceptors = temporal.config(active_config=True)["interceptors"]
    return next((carrier.tools for carrier in interceptors if isinstance(carrier, ToolsetInterceptor)), Toolset())


def served_tools() -> Toolset:
    """The tools of the worker that runs the calling workflow or activity.

    Use it where a workflow can't import its tool, because the tool is created when the worker starts.

    Example::

        async with transaction() as saga:
            await saga.run(served_tools()["charge"], Charge(amount=500))
    """
    if not workflow.in_workflow():
        return tools_of(activity.client())
    return cast("Toolset", workflow.extern_functions().get(_TOOLS, Toolset)())  # pyright: ignore[reportUnknownMemberType] - the SDK's bare Callable


def why_not_served(tool: AnyTool) -> str | None:
    """Why a workflow can't call a tool; None if it can. Activities go by name, so a namesake would run in its place."""
    served = served_tools().get(tool.name)
    if served is tool or tool.dynamic:
        return None
    if served is None:
        return f"the worker does not serve the tool {tool.name!r}: add it to the Toolset of its CountermandPlugin"
    return (
        f"the worker serves another tool named {tool.name!r}: pass the object that is in its Toolset, "
        f"served_tools()[{tool.name!r}], or give each tool its own name"
    )

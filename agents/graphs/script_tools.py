"""The built-in tools that run a model's scripts, as tools of any graph."""

from dataclasses import replace

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.types import Effect
from countermand.tools.builtin import plan_script
from countermand.tools.builtin import run_script as sandboxed
from countermand.tools.callbacks import Declaration
from countermand.tools.langchain.declaring import declare_typed
from countermand.tools.langchain.saga_tool import SagaTool

run_script: SagaTool = declare_typed(sandboxed.run_script)


def plan_script_tool(*tools: SagaTool) -> SagaTool:
    """Return the tool ``run_plan_script``, with which a model makes many calls by one Python script.

    The script is planned without effects, approved once if one of its calls needs that, and undone if it fails. Its
    calls run on any process of the application, as queued calls do, so they get nothing that a graph injects.

    Args:
        tools: The declared tools that a script may call.

    Raises:
        ToolDeclarationError: There is no tool, or one is not declared.

    Example::

        agent = create_agent(model, [quote, book, plan_script_tool(quote, book)])
    """
    if not tools or not all(hasattr(tool, "definition") for tool in tools):
        raise ToolDeclarationError("pass the tools that a script may call, each declared, as with @read_only")
    # A corrected script replaces one that has failed.
    script = declare_typed(plan_script.run_plan_script, Declaration(Effect.READ, {}, alternatives=["script"]))
    script.definition = replace(script.definition, script_tools=tuple(tool.definition for tool in tools))
    script.description += f"\n\nIt can call: {', '.join(tool.name for tool in tools)}."
    return script

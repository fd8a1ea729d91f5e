"""The tools that every worker has, as a graph gets them: to run code in a sandbox, and to cancel an earlier order."""

from countermand.tools.adapters.saga_tool import SagaTool
from countermand.tools.adapters.saga_tool_factory import declare_builtin
from countermand.tools.builtin import run_script as sandboxed
from countermand.tools.builtin import toolset

run_script: SagaTool = declare_builtin(sandboxed.run_script)
preview_revocation: SagaTool = declare_builtin(toolset.preview_revocation)
revoke_transaction: SagaTool = declare_builtin(toolset.revoke_transaction)

from countermand.agents.chat.turn_io import TurnResult as TurnResult
from countermand.agents.langgraph.builtin_tools import revoke_transaction as revoke_transaction
from countermand.agents.langgraph.builtin_tools import run_script as run_script
from countermand.agents.middleware.turn_context import TurnContext as TurnContext
from countermand.agents.middleware.turn_middleware import TurnMiddleware as TurnMiddleware
from countermand.agents.models.failures import ModelUnavailable as ModelUnavailable
from countermand.agents.models.prices import ModelPrice as ModelPrice
from countermand.tools.scripts.tool import plan_script_tool as plan_script_tool

from countermand.saga.model.errors import ToolDeclarationError as ToolDeclarationError
from countermand.saga.model.idempotency_keys import derive_key as derive_key
from countermand.saga.model.pending import Queued as Queued
from countermand.saga.model.tool_options import EffectStatus as EffectStatus
from countermand.saga.model.tool_options import ListedEffect as ListedEffect
from countermand.saga.model.types import JsonObject as JsonObject
from countermand.saga.model.types import ProbeAnswer as ProbeAnswer
from countermand.tools.adapters.call_tool import call_tool as call_tool

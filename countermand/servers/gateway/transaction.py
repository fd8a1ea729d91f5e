"""``GatewaySaga``: a client-driven transaction whose calls bring their tool's rule.

The tools of a gateway change while it runs, and an open transaction must still replay and roll back.
"""

from collections.abc import Mapping
from dataclasses import replace

from pydantic import Field
from temporalio import workflow
from typing_extensions import override

from countermand.saga.driven.messages import CallRequest, Ended, OpenTransaction
from countermand.saga.driven.workflow import DrivenSaga
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Frozen, JsonObject
from countermand.saga.policy.calls import Call
from countermand.servers.gateway.rules import ToolRule
from countermand.servers.gateway.steps import CallArgs, Roots, as_step


class CallDetails(Frozen):
    """A call's rule, and what the gateway has found out about it.

    Attributes:
        refusal: The check that it fails, and why. The schemas of servers stay out of histories.
        before: The state that it overwrites.
        inexact: Why that could not be restored, so that the rule is irreversible.
    """

    rule: ToolRule
    refusal: tuple[str, str] | None = None
    roots: Roots = ()
    before: JsonObject = Field(default={})
    inexact: str = ""


@workflow.defn(name="GatewaySaga")
class GatewaySaga(DrivenSaga):
    """The open transaction of one MCP client."""

    @workflow.run
    @override
    async def run(self, start: OpenTransaction) -> Ended:
        # Temporal requires every workflow class to define it.
        return await super().run(start)

    @override
    def _tools(self) -> Mapping[str, AnyTool]:
        return {}

    @override
    async def _prepare(self, request: CallRequest) -> Call:
        details = CallDetails.model_validate(request.details)
        tool = as_step(details.rule)
        self._guard.follows_values = details.rule.follows_values
        if details.refusal:
            with self._guard.recording_refusal(tool, request.args, self._caller):
                raise PolicyRefused(*details.refusal)
        call = await self._guard.prepare(tool, CallArgs(arguments=request.args), self._caller)
        # Added afterwards: the policy judges only what the client has chosen.
        args = CallArgs(arguments=request.args, before=details.before, roots=details.roots)
        return replace(call, args=args.model_dump(mode="json"))

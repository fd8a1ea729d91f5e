"""``GatewaySaga``: a client-driven transaction whose calls bring their tool's rule.

The tools of a gateway change while it runs, and an open transaction must still replay and roll back.
"""

from collections.abc import Mapping
from dataclasses import replace

from temporalio import workflow
from typing_extensions import override

from countermand.saga.driven.messages import CallRequest, Ended, OpenTransaction
from countermand.saga.driven.workflow import DrivenSaga
from countermand.saga.model.errors import PolicyRefused, ToolRefused
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Frozen
from countermand.saga.policy.calls import Call
from countermand.servers.gateway.expressions import Unresolved, fill
from countermand.servers.gateway.rules import ToolRule
from countermand.servers.gateway.steps import Answer, CallArgs, as_step


class CallDetails(Frozen):
    """A call's rule, and what is wrong with its arguments: the schemas of servers stay out of histories."""

    rule: ToolRule
    invalid: str = ""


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
        """Prepare a call, and read what it will change, so that its undo can restore that."""
        guard, details = self._guard, CallDetails.model_validate(request.details)
        rule, tool = details.rule, as_step(details.rule)
        if details.invalid:
            with guard.recording_refusal(tool, request.args, self._caller):
                raise PolicyRefused("schema", details.invalid)
        call = await guard.prepare(tool, CallArgs(arguments=request.args), self._caller)
        if rule.before is None:
            return call
        try:
            args = CallArgs.model_validate({"arguments": fill(rule.before.args, {"args": request.args})})
        except Unresolved as error:
            raise ToolRefused(f"not run: what it changes can't be read first: {error}") from error
        read = await guard.prepare(as_step(rule.reader(rule.before)), args, self._caller)
        before = Answer.model_validate(await guard.run(guard.admit(read)))
        if before.is_error:
            raise ToolRefused(f"not run: it could not be undone, because {rule.before.tool} returned: {before.text}")
        return replace(call, args=CallArgs(arguments=request.args, before=before).model_dump(mode="json"))

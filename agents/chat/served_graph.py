"""``ServedGraph``: how conversations and batches refer to the graph that answers them."""

import re
from collections.abc import Mapping
from datetime import timedelta
from operator import not_
from typing import Self, cast

from pydantic import Field, SkipValidation

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.policy import Policy
from countermand.saga.model.types import ID_PATTERN, Principal, StoredModel
from countermand.saga.workflows.messages import RollbackMode

RESERVED_KEY = re.compile(r"|thread_id|checkpoint_.*|countermand.*|idempotency_key|__.*")
"""The keys of ``config["configurable"]`` that an operator can't set."""

_USER = "{user}"
_TENANT = "{tenant}"


class ServedGraph(StoredModel):
    """A graph that workers run, with the rules that a saga needs before the graph starts; see ``Countermand.serve``.

    Attributes:
        name: The graph's name.
        lease: How long a call whose worker has died waits for another one.
        task_queue: The task queue of its application. None for the demo's graph, which the settings' workers serve.
        run_queue: Where its runs are made, if not on the task queue that is named after the graph.
        policy: The limits and approvals for all its calls.
        replaces_policy: Whether that policy was given in place of the graph's own.
        rollback: What undoes the calls of a turn.
        keep_open: How long uncommitted effects wait for the next message. By default they end with their turn.
        tools: Those of its tools that the workers have to serve.
        takes_model: Whether a turn can choose its model, because its context is a ``TurnContext``.
        context_schema: The class of its runtime context, against which a batch's lines are checked. It is not stored.
        configurable: Values for each run's ``config["configurable"]``, which may have ``{user}`` and ``{tenant}``.
    """

    name: str = Field(pattern=ID_PATTERN)
    lease: timedelta
    task_queue: str | None = Field(default=None, exclude_if=not_)
    run_queue: str | None = Field(default=None, exclude_if=not_)
    policy: Policy = Field(default_factory=Policy)
    replaces_policy: bool = Field(default=False, exclude_if=not_)
    rollback: RollbackMode = Field(default="on_refusal", exclude_if=lambda rollback: rollback == "on_refusal")
    keep_open: timedelta | None = Field(default=None, exclude_if=not_)
    tools: tuple[str, ...] = ()
    takes_model: bool = False
    context_schema: SkipValidation[type | None] = Field(default=None, exclude=True)
    configurable: dict[str, str] = Field(default_factory=dict[str, str], exclude_if=not_)

    def configurable_for(self, principal: Principal) -> dict[str, str]:
        """The values of ``config["configurable"]`` for a principal: ``user_id``, and those that the operator has set.

        Without a user, the keys that would name one are left out.
        """
        values: dict[str, str] = {}
        for key, template in {"user_id": _USER, **self.configurable}.items():
            if principal.user or _USER not in template:
                values[key] = template.replace(_TENANT, principal.tenant).replace(_USER, principal.user or "")
        return values

    def with_configurable(self, configurable: Mapping[str, str]) -> Self:
        """Return a copy with these templates. Raises ``CountermandError`` for a reserved key or an unknown field."""
        for key, template in configurable.items():
            if RESERVED_KEY.fullmatch(key):
                raise CountermandError(f"the configurable key {key!r} belongs to LangGraph or Countermand: use another")
            if not isinstance(cast("object", template), str):
                raise CountermandError(f"configurable {key!r} is {template!r}: pass a text, or use graph.with_config()")
            if unknown := {*re.findall(r"\{\w+\}", template)} - {_USER, _TENANT}:
                raise CountermandError(f"configurable {key!r} names {min(unknown)}: use {_USER} or {_TENANT}")
        return self.model_copy(update={"configurable": dict(configurable)})

    @property
    def agent(self) -> str:
        """The agent's name in the audit log. A command names a graph by its import path, whose last part this is."""
        return self.name.rpartition(".")[2] or "graph"

    def queue_of_runs(self, task_queue: str) -> str:
        """The task queue for the runs of a turn whose saga is on ``task_queue``."""
        return self.run_queue or queue_of_runs(task_queue, self.name)

    @property
    def authority(self) -> object:
        """The settings that can't change during a conversation, so that reusing its id can't bypass a policy."""
        return self.model_dump(exclude={"lease", "tools"})


def queue_of_runs(task_queue: str, graph: str) -> str:
    """The task queue for a graph's runs. On their saga's queue, runs could take every slot that their calls need."""
    return f"{task_queue}-graph-{graph}"

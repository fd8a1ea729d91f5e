"""Temporal shares busy workers by the fairness key, which everything that a conversation starts inherits."""

import dataclasses

from tests.support.models.chat_orders import TEXT
from tests.support.sagas.env import DemoEnv, Talk


async def test_a_turn_has_its_tenant_as_fairness_key(saga_env: DemoEnv) -> None:
    talk = Talk(dataclasses.replace(saga_env.chat().chat, tenant="acme"))

    result = await talk.say(TEXT, confirmed=True)

    for workflow_id in (talk.chat.session, result.saga.id):
        described = await saga_env.client.get_workflow_handle(workflow_id).describe()
        assert described.raw_description.workflow_execution_info.priority.fairness_key == "acme"

"""What a call is about. Its arguments are often only ids, such as a quote's; earlier results say what those are."""

import re
from collections.abc import AsyncGenerator
from contextlib import aclosing

from temporalio.client import Client

from countermand.saga.history.requests import if_found
from countermand.saga.history.steps import RecordedStep, recorded_steps
from countermand.saga.model.id_fields import kind_of
from countermand.saga.model.types import JsonObject
from countermand.servers.access.owners import owner_of_session
from countermand.servers.web.views import Subject, without_secrets

_EARLIER_TURNS = 10


async def subjects_of(client: Client, saga_id: str, args: JsonObject) -> tuple[Subject, ...]:
    """The results that introduced a call's ids, and the ids of their own calls in turn; oldest first.

    They come from tools, never from a model, which could describe one purchase and make another.
    """
    wanted, subjects = _ids(args), list[Subject]()
    async with aclosing(_steps_backwards(client, saga_id)) as steps:
        while wanted and (step := await anext(steps, None)):
            if step.result and (introduced := wanted & (_ids(step.result) - _ids(step.args))):
                subjects.insert(0, Subject(tool=step.tool, result=without_secrets(step.result)))
                wanted = (wanted - introduced) | _ids(step.args)
    return tuple(subjects)


def _ids(fields: JsonObject) -> set[tuple[str, str]]:
    return {
        (kind, str(id_))
        for name, value in fields.items()
        if (kind := kind_of(name))
        for id_ in (value if isinstance(value, list) else [value])
    }


async def _steps_backwards(client: Client, saga_id: str) -> AsyncGenerator[RecordedStep]:
    """The steps of a saga, and of the earlier turns of its conversation."""
    sagas = [saga_id]
    turn = re.fullmatch(r"(.+)/([ts])(\d+)", saga_id)
    if turn and await owner_of_session(client, turn[1]):
        sagas += [f"{turn[1]}/{turn[2]}{number}" for number in range(int(turn[3]) - 1, 0, -1)[:_EARLIER_TURNS]]
    for saga in sagas:
        if history := await if_found(client.get_workflow_handle(saga).fetch_history()):
            for step in reversed(await recorded_steps(history.events, client.data_converter)):
                yield step

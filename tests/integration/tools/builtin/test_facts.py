"""Tools that store facts for the conversation, in sagas of a real session."""

from collections.abc import AsyncGenerator, Callable, Generator
from pathlib import Path

import pytest
from langchain_core.messages import ToolMessage
from temporalio.client import Client

from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.chat.workflows.chat_session import ChatSession
from countermand.agents.models.scripted import ScriptCall, ScriptStep
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel, StepContext
from countermand.tools.builtin.facts import get_fact, put_fact
from countermand.tools.decorators import read_only
from order_desk.testing import WorldUnderTest
from tests.support.models.desks import one_agent
from tests.support.servers.redis_servers import RedisServer, valkey_program
from tests.support.servers.shared_cache import Shared, worker

Script = Callable[..., str]


class City(FrozenModel):
    name: str


class StoredCity(FrozenModel):
    city: City | None


@read_only().on_worker
async def keep_city(call: StepContext, name: str) -> StoredCity:
    """Store the customer's city."""
    await put_fact(call, "city", City(name=name))
    return StoredCity(city=City(name=name))


@read_only().on_worker
async def kept_city(call: StepContext) -> StoredCity:
    """Read the customer's city."""
    return StoredCity(city=await get_fact(call, "city", City))


SERVED = Toolset(keep_city, kept_city)


CLERK = one_agent(*SERVED, of=SERVED)


@pytest.fixture
def valkey(tmp_path: Path) -> Generator[RedisServer]:
    with RedisServer(valkey_program(), tmp_path) as server:
        yield server


@pytest.fixture
async def shared(
    temporal_local: Client, world: WorldUnderTest, valkey: RedisServer, tmp_path: Path
) -> AsyncGenerator[Shared]:
    async with worker(temporal_local, world, valkey.url, f"facts-{tmp_path.name}") as shared:
        yield shared


def keeping(name: str) -> ScriptStep:
    return ScriptStep(calls=(ScriptCall(tool="keep_city", args={"name": name}),))


ASKING = ScriptStep(calls=(ScriptCall(tool="kept_city"),))
DONE = ScriptStep(say="Done.")


def tool_results(result: TurnResult) -> list[str]:
    return [message.text for message in result.messages if isinstance(message, ToolMessage)]


async def test_a_stored_fact_can_be_read_in_later_turns_and_from_the_cache(shared: Shared, script: Script) -> None:
    model = script(ASKING, DONE, keeping("Bonn"), DONE, keeping("Bonn"), keeping("Ulm"), DONE, ASKING, DONE)
    talk = shared.env.chat(model=model, graph=CLERK)

    results_by_turn = [tool_results(await talk.say(f"turn {turn}")) for turn in range(4)]

    session = shared.env.client.get_workflow_handle_for(ChatSession.run, talk.chat.session)
    facts = await session.query(ChatSession.facts)
    assert results_by_turn[0] == ['{"city": null}']
    assert results_by_turn[3] == ['{"city": {"name": "Ulm"}}']
    assert [(fact.name, fact.value, fact.version) for fact in facts.facts] == [("city", {"name": "Ulm"}, 2)]
    assert await shared.cache.facts(talk.chat.session) == facts


async def test_facts_can_be_stored_while_redis_is_down(shared: Shared, script: Script, valkey: RedisServer) -> None:
    talk = shared.env.chat(model=script(keeping("Bonn"), DONE, ASKING, DONE), graph=CLERK)
    valkey.kill()

    await talk.say("I live in Bonn")

    assert tool_results(await talk.say("Where do I live?")) == ['{"city": {"name": "Bonn"}}']


async def test_a_call_without_a_session_cannot_store_facts(shared: Shared, script: Script) -> None:
    turn = await shared.env.start_turn("I live in Bonn", model=script(keeping("Bonn"), DONE), graph=CLERK)

    assert tool_results(await turn.result()) == ["keep_city: facts need a session, and this call belongs to none"]

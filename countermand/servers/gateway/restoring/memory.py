"""The preset for ``@modelcontextprotocol/server-memory``. Its graph is treated as a set of facts, without an order."""

from collections.abc import Iterable
from typing import Literal, NamedTuple

from pydantic import AliasChoices, BaseModel, Field, JsonValue, TypeAdapter
from typing_extensions import override

from countermand.saga.model.types import JsonObject
from countermand.servers.gateway.restoring.base import Inexact, Restorer


class _Fact(NamedTuple):
    """An entity's type, one of its observations, or its relation to a ``target``."""

    kind: Literal["entity", "observation", "relation"]
    entity: str
    text: str
    target: str | None = None


class _Entity(BaseModel):
    name: str = Field(validation_alias=AliasChoices("name", "entityName"))
    type: str | None = Field(default=None, alias="entityType")
    observations: list[str] = Field(validation_alias=AliasChoices("contents", "observations"))


class _Graph(BaseModel):
    """The whole graph, or the part in a call's arguments."""

    entities: list[_Entity] = Field(default=[], validation_alias=AliasChoices("entities", "observations", "deletions"))
    relations: list[dict[str, JsonValue]] = []
    deleted: list[str] = Field(default=[], alias="entityNames")

    def facts(self) -> list[_Fact]:
        return [
            *(_Fact("entity", entity.name, entity.type) for entity in self.entities if entity.type is not None),
            *(_Fact("observation", entity.name, text) for entity in self.entities for text in entity.observations),
            *(
                _Fact("relation", str(link["from"]), str(link["relationType"]), str(link["to"]))
                for link in self.relations
            ),
        ]


_FACTS = TypeAdapter(list[_Fact])

_ARGUMENTS = {
    "create_entities": "entities",
    "delete_entities": "entityNames",
    "add_observations": "observations",
    "delete_observations": "deletions",
    "create_relations": "relations",
    "delete_relations": "relations",
}


class ChangeGraph(Restorer):
    """The state is the facts that the call names; for whole entities, all facts about them."""

    @override
    async def read(self) -> JsonObject:
        facts = _Graph.model_validate((await self.call("read_graph")).data).facts()
        argument = _ARGUMENTS[self.rule.do]
        named = _Graph.model_validate({argument: self.args[argument]})
        if self.rule.do.endswith("_entities"):
            entities = {*named.deleted, *(entity.name for entity in named.entities)}
            return _state(fact for fact in facts if entities & {fact.entity, fact.target})
        return _state(filter(set(named.facts()).__contains__, facts))

    @override
    async def check(self, before: JsonObject) -> None:
        names = [fact.entity for fact in _FACTS.validate_python(before["facts"]) if fact.kind == "entity"]
        if len(names) != len(set(names)):
            raise Inexact("two entities have the same name")

    @override
    def expected(self, before: JsonObject) -> JsonObject | None:
        return _state(()) if self.rule.do.startswith("delete_") else None

    @override
    async def restore(self, before: JsonObject, current: JsonObject) -> None:
        former, now = (_FACTS.validate_python(state["facts"]) for state in (before, current))
        added = [fact for fact in now if fact not in former]
        names: list[JsonValue] = [fact.entity for fact in added if fact.kind == "entity"]
        # Deleting an entity also deletes the relations that named it before it existed.
        lost = [fact for fact in former if fact not in now or fact.entity in names or fact.target in names]
        entities: list[JsonValue] = [
            {"name": fact.entity, "entityType": fact.text, "observations": []} for fact in lost if fact.kind == "entity"
        ]
        calls = {
            "delete_observations": _observations(added, "observations"),
            "delete_relations": _relations(added),
            "delete_entities": names,
            "create_entities": entities,
            "add_observations": _observations(lost, "contents"),
            "create_relations": _relations(lost),
        }
        for tool, items in calls.items():
            if items:
                await self.call(tool, **{_ARGUMENTS[tool]: items})


def _state(facts: Iterable[_Fact]) -> JsonObject:
    return {"facts": [[*fact] for fact in sorted(facts)]}


def _observations(facts: Iterable[_Fact], field: str) -> list[JsonValue]:
    texts: dict[str, list[JsonValue]] = {}
    for fact in facts:
        if fact.kind == "observation":
            texts.setdefault(fact.entity, []).append(fact.text)
    return [{"entityName": entity, field: observed} for entity, observed in texts.items()]


def _relations(facts: Iterable[_Fact]) -> list[JsonValue]:
    return [
        {"from": fact.entity, "to": fact.target, "relationType": fact.text} for fact in facts if fact.kind == "relation"
    ]


TOOLS: dict[str, type[Restorer]] = dict.fromkeys(_ARGUMENTS, ChangeGraph)

"""The tools that the gateway serves: what the foreign servers list, joined with the rules of ``gateway.yaml``."""

from collections.abc import Iterable, Iterator, Mapping

import mcp_types
from pydantic import BaseModel

from countermand.saga.model.masking import secret_field
from countermand.saga.model.types import JSON_OBJECT, JsonObject
from countermand.saga.policy.ownership import field_names, kind_of
from countermand.servers.gateway.config import GatewayConfig
from countermand.servers.gateway.expressions import Path, references
from countermand.servers.gateway.link import Catalogue, ServedTool
from countermand.servers.gateway.rules import Template, ToolRule
from countermand.tools.adapters import json_schema as schemas
from countermand.tools.declaration import lock_problem

CONTROLS = ("begin", "commit", "abort", "undo_to", "undo_last", "status", "dry_run")
"""The gateway's tools for transactions."""

_RESERVED = (".undo", ".probe", ".owns", ".final")
"""Endings of the names of activities."""


Listing = Mapping[str, mcp_types.Tool]


def join(config: GatewayConfig, listed: Mapping[str, Iterable[mcp_types.Tool]]) -> Catalogue:
    """The catalogue for the tools that the servers list now. A tool with a problem is not served.

    Args:
        config: The gateway's configuration.
        listed: The tools by server; a server that has not been reached yet is missing.
    """
    served: dict[str, ServedTool] = {}
    problems: list[str] = []
    returned = {
        kind for server in config.servers.values() for rule in server.tools for kind in rule.result_ids.values()
    }
    follows_values = any(rule.sensitive is not None for server in config.servers.values() for rule in server.tools)
    for name, server in config.servers.items():
        tools = {tool.name: tool for tool in listed.get(name, ())}
        if name in listed:
            missing = [rule.do for rule in server.tools if rule.do not in tools]
            problems += [f"{name}: it has no tool {tool!r}; it has {', '.join(tools)}" for tool in missing]
        for tool in tools.values():
            shown = f"{server.prefix}{tool.name}"
            read_only = tool.annotations is not None and tool.annotations.read_only_hint is True
            rule = server.rule(name, tool.name, read_only=read_only)
            ids = {field: kind_of(field) for field in field_names(tool.input_schema) if kind_of(field) in returned}
            rule = rule.model_copy(update={"argument_ids": ids | rule.argument_ids, "follows_values": follows_values})
            rule_problems = list(check(rule, tools))
            if shown in CONTROLS or shown in served:
                other = served[shown].rule.server if shown in served else "the gateway"
                rule_problems.append(f"{other} also has a tool {shown!r}: set a prefix for the server {name}")
            problems += [f"{rule.name}: {problem}" for problem in rule_problems]
            if not rule_problems:
                served[shown] = ServedTool(name=shown, tool=_shown(tool, rule, shown), rule=rule)
    return Catalogue(config=config.digest, tools=tuple(served.values()), problems=tuple(problems))


def check(rule: ToolRule, tools: Listing) -> Iterator[str]:
    """What is wrong with a tool or with its rule, by the schemas of its server."""
    tool = tools[rule.do]
    arguments = JSON_OBJECT.validate_python(tool.input_schema)
    if rule.do.endswith(_RESERVED):
        yield f"its name ends with {' or '.join(_RESERVED)}, which the gateway uses itself"
    if secret := secret_field(_model_of(arguments)):
        yield f"its argument {secret!r} is a secret, and calls are kept in history: pass a reference instead"
    if rule.key is not None and not _possible((rule.key,), arguments):
        yield f"key: it has no argument {rule.key!r}"
    yield from _check_trust(rule, {*field_names(arguments)}, tools)
    yield from filter(None, (lock_problem(template, arguments) for template in rule.locks))
    sources: dict[str, JsonObject] = {"args": arguments}
    if tool.output_schema is not None:
        sources["result"] = JSON_OBJECT.validate_python(tool.output_schema)
    if rule.before is not None:
        yield from _check_call("before", rule.before, tools, {"args": arguments}, {"args"})
        before = tools.get(rule.before.tool)
        if before is not None and before.output_schema is not None:
            sources["before"] = JSON_OBJECT.validate_python(before.output_schema)
    known = {"args", "key", *(("before", "before_text") if rule.before else ())}
    if rule.probe is not None:
        yield from _check_call("probe", rule.probe, tools, sources, known)
    if rule.undo is not None:
        yield from _check_call("undo", rule.undo, tools, sources, known | {"result", "text", "undo_key"})
    if rule.price is not None:
        yield from _check_references("price", rule.price.model_dump(), {"args": arguments}, {"args"})


def unprotected(rule: ToolRule) -> bool:
    """Whether a lost response leaves the step in doubt: neither a key nor a probe identifies its effect."""
    return rule.undo is not None and not rule.undoes_by_key and rule.probe is None


def _check_trust(rule: ToolRule, fields: set[str], tools: Listing) -> Iterator[str]:
    yield from (f"sensitive: it has no argument {name!r}" for name in rule.sensitive or () if name not in fields)
    for kind, tool in rule.owns.items():
        if kind not in {rule.argument_ids.get(field) or kind_of(field) for field in fields}:
            yield f"owns: none of its arguments is an id of the kind {kind!r}"
        yield from _check_call("owns", Template(tool=tool, args={"id": "", "user": "", "tenant": ""}), tools, {}, set())


def _check_call(
    what: str, call: Template, tools: Listing, sources: Mapping[str, JsonObject], known: set[str]
) -> Iterator[str]:
    if call.tool not in tools:
        yield f"{what}: the server has no tool {call.tool!r}; it has {', '.join(tools)}"
        return
    schema = JSON_OBJECT.validate_python(tools[call.tool].input_schema)
    for name in call.args:
        if not _possible((name,), schema):
            yield f"{what}: {call.tool} has no argument {name!r}"
    if missing := sorted(schemas.always_required(schema) - call.args.keys()):
        yield f"{what}: {call.tool} needs {', '.join(map(repr, missing))}: add it to args"
    yield from _check_references(what, call.args, sources, known)


def _check_references(
    what: str, template: JsonObject, sources: Mapping[str, JsonObject], known: set[str]
) -> Iterator[str]:
    for text, path in references(template):
        root, below = str(path[0]), path[1:]
        if root not in known:
            yield f"{what}: {text} is not known at that time: use {', '.join(f'$.{root}' for root in sorted(known))}"
        elif root in sources and not _possible(below, sources[root]):
            yield f"{what}: {text} does not exist by the schema of {root}"


def _possible(path: Path, schema: JsonObject) -> bool:
    """Whether values of a schema can have something at the path. True where the schema leaves it open."""
    if not path:
        return True
    parts = [part for part, _ in schemas.applicable(schema)]
    if isinstance(path[0], int):
        below = [part["items"] for part in parts if "items" in part]
    else:
        named = [names for part in parts if isinstance(names := part.get("properties"), dict)]
        below = [names[path[0]] for names in named if path[0] in names]
        if named and not below:
            return any(part.get("additionalProperties") for part in parts)
    # A $ref in a subschema refers to the definitions of the whole schema.
    definitions = {name: schema[name] for name in ("$defs", "definitions") if name in schema}
    return not below or any(_possible(path[1:], branch | definitions) for branch in below if isinstance(branch, dict))


def _shown(tool: mcp_types.Tool, rule: ToolRule, name: str) -> JsonObject:
    """The tool as clients see it: unchanged, except for a prefix, and the idempotency key that the gateway sets."""
    shown: JsonObject = tool.model_dump(mode="json", by_alias=True, exclude_none=True) | {"name": name}
    if rule.key is not None:
        shown["inputSchema"] = schemas.model_schema(JSON_OBJECT.validate_python(tool.input_schema), {rule.key})
    return shown


def _model_of(schema: JsonObject) -> type[BaseModel]:
    class Arguments(BaseModel):
        @classmethod
        def model_json_schema(cls, *_args: object, **_options: object) -> JsonObject:  # pyright: ignore[reportIncompatibleMethodOverride]
            return schema

    return Arguments

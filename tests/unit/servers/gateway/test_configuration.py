"""``gateway.yaml``: references, rules and the checks against the tools' schemas."""

from pathlib import Path

import mcp_types
import pytest
from mcp_types import ToolAnnotations

from countermand.saga.model.types import Effect, JsonObject
from countermand.saga.policy.approvals import describe_undo
from countermand.servers.gateway.catalogue import join
from countermand.servers.gateway.config import ConfigInvalid, GatewayConfig, ServerConfig, load_config
from countermand.servers.gateway.contents import join_contents
from countermand.servers.gateway.expressions import Unresolved, fill, parse
from countermand.servers.gateway.rules import Template, ToolRule
from countermand.servers.gateway.steps import as_step
from countermand.servers.gateway.suggest import as_yaml, propose

VALUES: JsonObject = {"args": {"path": "/a", "a-b": {"c": [1, {"d": 2}]}}, "key": "k"}


def tool(name: str, arguments: str = "", results: str = "", *, reads: bool = False) -> mcp_types.Tool:
    """A tool whose arguments and results are strings; all arguments are required."""

    def schema(names: str) -> dict[str, object]:
        properties = {one: {"type": "string"} for one in names.split()}
        return {"type": "object", "properties": properties, "required": list(properties)}

    return mcp_types.Tool(
        name=name,
        input_schema=schema(arguments),
        output_schema=schema(results) if results else None,
        annotations=ToolAnnotations(read_only_hint=True) if reads else None,
    )


def config(*rules: dict[str, object], **server: object) -> GatewayConfig:
    return GatewayConfig.model_validate({"servers": {"shop": {"url": "http://shop", "tools": rules, **server}}})


def test_a_resource_whose_name_is_taken_is_not_served_and_the_problem_says_why() -> None:
    two = GatewayConfig.model_validate({"servers": {"shop": {"url": "http://a"}, "store": {"url": "http://b"}}})
    listed = [mcp_types.Resource(uri="file:///stock", name="stock"), mcp_types.Prompt(name="offer")]

    contents, problems = join_contents(two, {"store": listed, "shop": listed[:1]})

    assert [(one.server, one.shown) for one in (*contents.resources, *contents.prompts)] == [
        ("shop", "file:///stock"), ("store", "offer")
    ]  # fmt: skip
    assert problems == ["store: shop also has 'file:///stock': set a prefix for the server store"]


@pytest.mark.parametrize(
    ("template", "filled"),
    [
        ("$.args.path", "/a"),
        ("$.args.a-b.c[1].d", 2),
        ("$.args['a-b'].c[0]", 1),
        ({"x": ["$.key", 7, "plain"]}, {"x": ["k", 7, "plain"]}),
        ("$$5", "$5"),
    ],
)
def test_references_are_filled(template: JsonObject, filled: JsonObject) -> None:
    assert fill(template, VALUES) == filled


def test_a_reference_without_a_value_is_named() -> None:
    with pytest.raises(Unresolved, match=r"\$\.args\.none has no value"):
        fill("$.args.none", VALUES)


@pytest.mark.parametrize("text", ["$.args.", "$args", "$.unknown.x", "$.args[*]"])
def test_an_invalid_reference_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"\$"):
        parse(text)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", "needs 'servers:'"),
        ("servers: {a: {}}", "a server needs either command"),
        ("servers: {a: {url: x, tools: [{do: t, undo: {tool: u, args: {id: $.reslt.id}}}]}}", r"\$\.reslt\.id"),
        ("servers: {a: {url: x, tools: [{do: t, effect: compensable}]}}", "t is compensable but has no undo"),
        ("servers: {a: {url: x, tools: [{do: t, approve_above: 5}]}}", "has a limit by price but no price"),
        ("servers: {a: {url: x, tols: []}}", r"servers\.a\.tols: Extra inputs"),
        ("servers: [", "not valid YAML, in line 1, column 11"),
    ],
)
def test_an_invalid_file_is_explained_in_one_line(tmp_path: Path, content: str, message: str) -> None:
    path = tmp_path / "gateway.yaml"
    path.write_text(content)

    with pytest.raises(ConfigInvalid, match=message) as raised:
        load_config(path)
    assert "\n" not in str(raised.value)


def test_secrets_come_from_the_environment() -> None:
    server = ServerConfig(command="server", env={"TOKEN": "${SHOP_TOKEN}"})

    assert getattr(server.transport({"SHOP_TOKEN": "secret"}), "env", None) == {"TOKEN": "secret"}
    assert "secret" not in server.model_dump_json()
    with pytest.raises(ConfigInvalid, match=r"\$\{SHOP_TOKEN\} is not set"):
        server.transport({})


@pytest.mark.parametrize(
    ("rule", "problem"),
    [
        ({"undo": {"tool": "refnd"}}, "undo: the server has no tool 'refnd'"),
        ({"undo": {"tool": "refund"}}, "undo: refund needs 'payment_id': add it to args"),
        ({"undo": {"tool": "refund", "args": {"payment_id": "$.result.id"}}}, "does not exist by the schema of result"),
        ({"undo": {"tool": "refund", "args": {"payment_id": "$.args.id"}}}, "does not exist by the schema of args"),
        ({"undo": {"tool": "refund", "args": {"payment_id": "x", "id": "y"}}}, "refund has no argument 'id'"),
        ({"undo": {"tool": "refund", "args": {"payment_id": "$.before.x"}}}, "is not known at that time"),
        ({"key": "idempotency"}, "key: it has no argument 'idempotency'"),
    ],
)
def test_a_rule_that_does_not_fit_the_schemas_is_reported_and_its_tool_not_served(
    rule: dict[str, object], problem: str
) -> None:
    tools = [tool("charge", "amount", "payment_id"), tool("refund", "payment_id")]

    catalogue = join(config({"do": "charge", **rule}), {"shop": tools})

    assert [served.name for served in catalogue.tools] == ["refund"]
    assert problem in catalogue.problems[0]


def test_effects_follow_the_rules_and_the_read_only_hint() -> None:
    undo = {"tool": "refund", "args": {"payment_id": "$.result.payment_id"}}
    tools = [tool("charge", "amount", "payment_id"), tool("refund", "payment_id"), tool("list", reads=True)]

    served = join(config({"do": "charge", "undo": undo}), {"shop": tools}).tools

    assert [one.rule.effect for one in served] == [Effect.COMPENSABLE, Effect.IRREVERSIBLE, Effect.READ]


def test_tools_with_secrets_and_doubled_names_are_not_served() -> None:
    tools = [tool("login", "password"), tool("status")]

    catalogue = join(config(), {"shop": tools})

    assert catalogue.tools == ()
    assert "its argument 'password' is a secret" in catalogue.problems[0]
    assert "the gateway also has a tool 'status': set a prefix" in catalogue.problems[1]


def test_pairs_are_proposed_by_names_and_schemas() -> None:
    proposal = propose(
        [
            tool("create_issue", "title", "id"),
            tool("delete_issue", "issue_id"),
            tool("reserveSeat", "seat", "reservation_id"),
            tool("cancelSeat", "reservation_id"),
            tool("write_note", "name text"),
            tool("read_note", "name", reads=True),
            tool("move_note", "source destination"),
            tool("send_mail", "to"),
        ]
    )

    rules = {rule.do: rule for rule, _ in proposal.rules}
    undos = {name: (rule.undo.tool, rule.undo.args) for name, rule in rules.items() if rule.undo}
    assert undos == {
        "create_issue": ("delete_issue", {"issue_id": "$.result.id"}),
        "reserveSeat": ("cancelSeat", {"reservation_id": "$.result.reservation_id"}),
        "write_note": ("write_note", {"name": "$.args.name", "text": "$.before_text"}),
        "move_note": ("move_note", {"source": "$.args.destination", "destination": "$.args.source"}),
    }
    assert proposal.unpaired["send_mail"] == "no tool found that undoes it"
    assert "it undoes another tool" in proposal.unpaired["delete_issue"]


def test_a_proposal_loads_and_enables_no_guess_until_it_is_uncommented(tmp_path: Path) -> None:
    hostile = [tool("x\n    errors: refused"), tool("add_tag", "a.b/c"), tool("remove_tag", "a.b/c"), tool("status")]
    tools = [tool("write_note", "name text"), tool("read_note", "name"), tool("write_query", "query"), *hostile]
    path = tmp_path / "gateway.yaml"
    path.write_text(as_yaml(ServerConfig(command="npx", args=("-y", "@example/server-123")), propose(tools)))

    as_it_is = join(load_config(path), {"123": tools})
    path.write_text(path.read_text().replace("\n    # ", "\n    "))
    enabled = join(load_config(path), {"123": tools})

    assert as_it_is.problems == enabled.problems == ()
    assert {(served.rule.effect, served.rule.errors) for served in as_it_is.tools} == {(Effect.IRREVERSIBLE, "unknown")}
    assert [served.rule.do for served in enabled.tools if served.rule.effect is not Effect.IRREVERSIBLE] == [
        "write_note"
    ]


def test_only_gateways_that_reach_the_same_data_share_a_worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = GatewayConfig(servers={"files": ServerConfig(command="serve", args=(".",), env={"KEY": "${ACCOUNT}"})})
    instances: list[str] = []
    for folder, account in [(tmp_path, "a"), (tmp_path, "a"), (tmp_path.parent, "a"), (tmp_path, "b")]:
        monkeypatch.chdir(folder)
        monkeypatch.setenv("ACCOUNT", account)
        instances.append(files.worker_name())

    assert [instances.count(instance) for instance in instances] == [2, 2, 1, 1]


def test_an_approval_says_which_tool_undoes_the_call() -> None:
    rule = ToolRule(server="shop", do="charge", effect=Effect.COMPENSABLE, undo=Template(tool="refund"))

    assert describe_undo(as_step(rule)) == "Call refund."

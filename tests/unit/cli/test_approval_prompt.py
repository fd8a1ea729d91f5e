"""What a person sees before approving a call."""

import io
from datetime import UTC, datetime

from rich.console import Console

from countermand.cli.commands.chat.display import describe
from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.model.types import JsonObject


def shown(tool: str, args: JsonObject, rule: str = "approval.always", **more: object) -> str:
    output = io.StringIO()
    expires = datetime(2027, 1, 2, 3, 4, tzinfo=UTC)
    request = ApprovalRequest(
        id="chat/t1:1",
        tool=tool,
        agent="order",
        args=args,
        digest="",
        rule=rule,
        cost=None,
        undo="Cancel it.",
        expires=expires,
    )
    describe(Console(file=output), request.model_copy(update=more))
    return output.getvalue()


def test_a_script_is_shown_with_its_lines() -> None:
    text = shown("run_script", {"language": "python", "source": "for n in [1]:\n    print(n)"})

    assert "Source:\n    for n in [1]:\n        print(n)\n" in text


def test_nested_arguments_are_shown_whole_and_without_json() -> None:
    args: JsonObject = {"items": [{"name": "lamp", "gift_wrap": True}], "note": None, "coupons": []}

    assert shown("place_order", args).splitlines() == [
        "Approval needed: Place order",
        "  Items:",
        "    1:",
        "      Name: lamp",
        "      Gift wrap: yes",
        "  Note: (none)",
        "  Coupons: (none)",
        "Undo: Cancel it.",
        "This waits for an answer until 2027-01-02 03:04:00 UTC.",
    ]


def test_a_graphs_question_is_shown_as_a_question() -> None:
    assert shown("interrupt", {"question": "Which seat?"}, rule="interrupt").startswith("The agent asks: Which seat?\n")


def test_only_an_approver_sees_the_current_values() -> None:
    current = {"address": "1 Secret Lane"}

    assert "Secret Lane" in shown("move", {}, current=current)
    assert "Secret Lane" not in shown("move", {}, current=current, requester="ada")

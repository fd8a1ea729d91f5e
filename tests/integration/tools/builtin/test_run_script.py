"""``run_script``: an agent's real Python, which has effects only by what the agent does with its output."""

import pytest

from countermand import ToolRefused
from countermand.saga.model.types import JsonObject, StepContext
from countermand.tools.builtin.run_script import Script, run_script

CALL = StepContext(saga_id="test", step_no=1, key="test:1")

PROPOSES_AN_ORDER: JsonObject = {
    "language": "python",
    "source": """
import csv
for order in csv.DictReader(open("orders.csv")):
    print(f"quote = quote_order(**{order})['quote_id']")
    print("reserve_stock(quote_id=quote)")
    print("authorize_payment(quote_id=quote)")
""",
    "files": [
        {"path": "orders.csv", "text": "plan,region,email,hostname\nsmall,eu-west,ada@example.com,ada.example.dev\n"}
    ],
}


async def test_without_a_sandbox_scripts_are_refused() -> None:
    with pytest.raises(ToolRefused, match="has no sandbox for scripts"):
        await run_script.forward(CALL, Script(language="shell", source="true"))

"""A call of ``run_script`` whose script proposes an order."""

from countermand.saga.model.types import JsonObject, StepContext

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

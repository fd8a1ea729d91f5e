"""Read-only tools; they need no compensation."""

from pydantic import EmailStr, Field

from countermand import FrozenModel, ToolRefused, Trust
from countermand.tools.sql import Row, Rows, sql_tool
from retail_desk.desk import OWN_ORDER, SHOP
from retail_desk.models import Order, OrderId, PaymentMethod, User, Variant


class FindUserByEmail(FrozenModel):
    """Find a customer by e-mail address."""

    email: EmailStr


class FindUserByNameAndZip(FrozenModel):
    """Find a customer by name and postal code."""

    first_name: str
    last_name: str
    zip: str


class GetUser(FrozenModel):
    """Read a customer."""

    user_id: str


class GetOrder(FrozenModel):
    """Read an order."""

    order_id: OrderId


class GetProduct(FrozenModel):
    """Read a product."""

    product_id: str = Field(description="The product's id; not an item id.")


class GetItem(FrozenModel):
    """Read an item."""

    item_id: str


class ListProducts(FrozenModel):
    """List all products."""


class FoundUser(FrozenModel):
    """A customer's id."""

    user_id: str


class UserDetails(FrozenModel):
    """A customer, with all payment methods and the ids of all orders."""

    user: User
    payment_methods: tuple[PaymentMethod, ...]
    orders: tuple[str, ...]


class Product(FrozenModel):
    """A product with all its variants."""

    product_id: str
    name: str
    variants: tuple[Variant, ...]


class Products(FrozenModel):
    """The ids of all products, by name."""

    product_ids: dict[str, str]


@sql_tool(SHOP, effect="read")
def find_user_id_by_email(rows: Rows, args: FindUserByEmail) -> FoundUser:
    """Find a customer by e-mail address."""
    return _first(rows.find("users", email=args.email), f"no user has the e-mail address {args.email}").to(FoundUser)


@sql_tool(SHOP, effect="read")
def find_user_id_by_name_zip(rows: Rows, args: FindUserByNameAndZip) -> FoundUser:
    """Find a customer by first name, last name and postal code, if the e-mail address is unknown."""
    named = rows.find("users", first_name=args.first_name, last_name=args.last_name)
    there = [user for user in named if user["address"]["zip"] == args.zip]
    return _first(there, f"no user named {args.first_name} {args.last_name} at postal code {args.zip}").to(FoundUser)


@sql_tool(SHOP, effect="read", trust=Trust(result_ids={"orders": "order"}))
def get_user_details(rows: Rows, args: GetUser) -> UserDetails:
    """Look up a customer: name, address, payment methods, orders."""
    return UserDetails(
        user=rows.get("users", args.user_id).to(User),
        payment_methods=tuple(row.to(PaymentMethod) for row in rows.find("payment_methods", user_id=args.user_id)),
        orders=tuple(row["order_id"] for row in rows.find("orders", user_id=args.user_id)),
    )


@sql_tool(SHOP, effect="read", trust=Trust(owns=OWN_ORDER))
def get_order_details(rows: Rows, args: GetOrder) -> Order:
    """Look up an order: its items, status, address and payments."""
    return rows.get("orders", args.order_id).to(Order)


@sql_tool(SHOP, effect="read")
def get_product_details(rows: Rows, args: GetProduct) -> Product:
    """Look up a product: all variants, with options, price and availability."""
    matches = rows.find("variants", product_id=args.product_id)
    name = _first(matches, f"product {args.product_id} does not exist")["name"]
    return Product(product_id=args.product_id, name=name, variants=tuple(row.to(Variant) for row in matches))


@sql_tool(SHOP, effect="read")
def get_item_details(rows: Rows, args: GetItem) -> Variant:
    """Look up one item: its product, options, price and availability."""
    return rows.get("variants", args.item_id).to(Variant)


@sql_tool(SHOP, effect="read")
def list_all_product_types(rows: Rows, _args: ListProducts) -> Products:
    """List the names and ids of all products."""
    return Products(product_ids={row["name"]: row["product_id"] for row in rows.find("variants")})


def _first(matches: list[Row], otherwise: str) -> Row:
    if not matches:
        raise ToolRefused(otherwise)
    return matches[0]

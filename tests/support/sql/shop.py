"""A shop's database that knows nothing of sagas, and tools over it."""

from datetime import date, datetime, time
from decimal import Decimal

from pydantic import Field
from sqlalchemy import (
    JSON,
    Boolean,
    CheckConstraint,
    Column,
    Date,
    DateTime,
    Float,
    ForeignKey,
    Integer,
    LargeBinary,
    MetaData,
    Numeric,
    String,
    Table,
    Time,
    create_engine,
)

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.tool_options import Execution
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel
from countermand.tools.sql import Database, Rows, sql_tool

DATABASE = Database("SQL_SHOP_DATABASE")
SHOP = MetaData()
ITEMS = Table(
    "items",
    SHOP,
    Column("id", Integer, primary_key=True),
    Column("name", String(40), nullable=False, unique=True),
    Column("stock", Integer, CheckConstraint("stock >= 0"), nullable=False),
    Column("price", Numeric(10, 2)),
    Column("weight", Float),
    Column("options", JSON(none_as_null=True)),
    Column("photo", LargeBinary),
    Column("added", DateTime),
    Column("season", Date),
    Column("opens", Time),
    Column("visible", Boolean),
)
LINES = Table(
    "order_lines",
    SHOP,
    Column("order_no", Integer, primary_key=True, autoincrement=False),
    Column("item_id", Integer, ForeignKey("items.id", ondelete="CASCADE"), primary_key=True),
    Column("quantity", Integer, nullable=False),
)
LAMP = {
    "name": "lamp",
    "stock": 100,
    "price": Decimal("12.30"),
    "weight": 0.1,
    "options": {"colour": "red", "of": [1, None]},
    "photo": b"\x00\xff",
    "added": datetime(2026, 1, 2, 3, 4, 5),  # noqa: DTZ001 - the column has no time zone
    "season": date(2026, 1, 2),
    "opens": time(9, 30),
    "visible": True,
}


def fill(url: str) -> None:
    """Create the tables with two items; an item has the id 1, and is in an order."""
    engine = create_engine(url)
    SHOP.drop_all(engine)
    SHOP.create_all(engine)
    with engine.begin() as connection:
        connection.execute(ITEMS.insert(), LAMP)
        connection.execute(ITEMS.insert(), {"name": "mug", "stock": 5})
        connection.execute(LINES.insert(), {"order_no": 1, "item_id": 1, "quantity": 1})
    engine.dispose()


class Sell(FrozenModel):
    """Sell an item."""

    order_no: int
    item: str
    quantity: int = Field(default=1, ge=1)


class Sold(FrozenModel):
    """What is left."""

    stock: int


class Rework(FrozenModel):
    """Change everything about an item."""

    id: int


class Item(FrozenModel):
    """An item."""

    id: int
    name: str


class Stock(FrozenModel):
    """All items in stock."""

    stock: dict[str, int]


class Nothing(FrozenModel):
    """No arguments."""


@sql_tool(DATABASE, cost="free", execution=Execution(parallel=True))
def sell(rows: Rows, args: Sell) -> Sold:
    """Add an item to an order, and take it from the stock."""
    items = rows.find("items", name=args.item)
    if not items:
        raise ToolRefused(f"there is no {args.item}")
    item = items[0]
    rows.insert("order_lines", order_no=args.order_no, item_id=item["id"], quantity=args.quantity)
    return rows.update("items", item["id"], stock=item["stock"] - args.quantity).to(Sold)


@sql_tool(DATABASE, cost="free")
def rework(rows: Rows, args: Rework) -> Item:
    """Delete, change and add rows, some of them twice."""
    rows.delete("order_lines", 1, args.id)
    old = rows.get("items", args.id)
    rows.delete("items", args.id)
    new = rows.insert("items", **{**old, "id": args.id + 100, "options": None, "photo": b"", "price": Decimal("0.10")})
    rows.insert("order_lines", order_no=1, item_id=new["id"], quantity=2)
    rows.update("order_lines", 1, new["id"], quantity=3)
    return rows.update("items", new["id"], name="rework", visible=None).to(Item)


@sql_tool(DATABASE, effect="read")
def list_stock(rows: Rows, _args: Nothing) -> Stock:
    """List all items."""
    return Stock(stock={item["name"]: item["stock"] for item in rows.find("items")})


TOOLS = Toolset(sell, rework, list_stock)

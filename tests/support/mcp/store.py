"""A foreign MCP server over stdio or HTTP, which keeps its state in a folder: stock that is reserved and released.

``python -m tests.support.mcp.store FOLDER [PORT]``. Every effect is a file in the folder, so that tests can read the
state while the server is down. A file ``fault`` there makes calls fail.
"""

import json
import sys
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Literal

import mcp_types
from fastmcp import Context, FastMCP
from fastmcp.exceptions import ToolError
from fastmcp.utilities.types import Image
from mcp_types import ToolAnnotations
from pydantic import BaseModel, Field

from countermand.testing.waiting import until

PNG = bytes.fromhex("89504e470d0a1a0a")


class Reservation(BaseModel):
    id: str
    item: str


class Size(BaseModel):
    kind: Literal["size"]
    size: int


class Colour(BaseModel):
    kind: Literal["colour"]
    colour: Literal["red", "blue"] = "red"


class Store:
    """The state: one file for each reservation that is in effect, and a journal of all effects in order."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.held = folder / "held"
        self.labels = folder / "labels"
        self.held.mkdir(parents=True, exist_ok=True)
        self.labels.mkdir(exist_ok=True)
        self.released = folder / "released"
        self.released.mkdir(exist_ok=True)

    def journal(self, entry: str) -> None:
        with (self.folder / "journal").open("a") as journal:
            journal.write(f"{entry}\n")

    def effects(self) -> list[str]:
        journal = self.folder / "journal"
        return journal.read_text().splitlines() if journal.exists() else []

    def items(self) -> list[str]:
        found: list[str] = []
        for one in self.held.iterdir():
            with suppress(FileNotFoundError):  # released in the meantime
                found.append(json.loads(one.read_text())["item"])
        return sorted(found)

    def set_fault(self, fault: str) -> None:
        """``refuse``: reject reservations; ``lose``: fail after the effect; ``hang``: wait until it is cleared."""
        (self.folder / "fault").write_text(fault)

    def hold(self, name: str, item: str, note: object) -> None:
        """Write a reservation atomically: tests read the folder meanwhile."""
        draft = self.folder / f"{name}.draft"
        draft.write_text(json.dumps({"item": item, "note": note}))
        draft.rename(self.held / name)

    def emptied(self) -> "Store":
        for file in (*self.held.iterdir(), *self.labels.iterdir(), self.folder / "journal", self.folder / "fault"):
            file.unlink(missing_ok=True)
        return self

    async def is_free(self) -> bool:
        return self.fault() != "hang"

    def fault(self) -> str:
        fault = self.folder / "fault"
        return fault.read_text() if fault.exists() else ""


def server_of(store: Store) -> FastMCP:  # noqa: C901 - one function for each tool
    mcp = FastMCP("store", instructions="Items are named in the singular.")
    _add_contents(mcp)

    @mcp.tool
    async def reserve(item: str, note: str = "", idempotency_key: str | None = None) -> Reservation:
        """Reserve an item."""
        name = (idempotency_key or f"{item}-{uuid.uuid4().hex[:8]}").replace("/", "_")
        if (store.released / name).exists():
            raise ToolError("this reservation was released before")
        if store.fault() == "refuse":
            raise ToolError("sold out")
        if not (store.held / name).exists():
            store.hold(name, item, note)
            store.journal(f"reserve {item}")
        if store.fault() == "lose":
            raise ToolError("connection lost")
        await until(store.is_free)
        return Reservation(id=name, item=item)

    @mcp.tool
    async def release(id: str) -> str:  # noqa: A002 - the server's own argument
        """Release a reservation."""
        found = store.held / id.replace("/", "_")
        (store.released / found.name).touch()
        if found.exists():
            item = json.loads(found.read_text())["item"]
            found.unlink()
            store.journal(f"release {item}")
        return "released"

    @mcp.tool(annotations=ToolAnnotations(read_only_hint=True))
    async def held() -> list[str]:
        """List what is reserved."""
        return store.items()

    @mcp.tool(annotations=ToolAnnotations(read_only_hint=True))
    async def picture() -> Image:
        """A picture of the store."""
        return Image(data=PNG, format="png")

    @mcp.tool(annotations=ToolAnnotations(read_only_hint=True))
    async def choose(what: Annotated[Size | Colour, Field(discriminator="kind")], limit: int = 3) -> str:
        """An argument with alternatives."""
        return f"{what.model_dump()} {limit}"

    @mcp.tool(annotations=ToolAnnotations(read_only_hint=True))
    async def slow(context: Context) -> str:
        """Works in two steps."""
        await context.report_progress(1, 2, "half")
        await until(store.is_free)
        await context.report_progress(2, 2, "all")
        return "done"

    @mcp.tool(annotations=ToolAnnotations(read_only_hint=True))
    async def link() -> mcp_types.ResourceLink:
        """A link to the picture."""
        return mcp_types.ResourceLink(type="resource_link", uri="store://picture", name="picture")

    @mcp.tool
    async def write_label(item: str, text: str) -> str:
        """Write an item's label."""
        (store.labels / item).write_text(text)
        return "written"

    @mcp.tool(annotations=ToolAnnotations(read_only_hint=True))
    async def read_label(item: str) -> str:
        """Read an item's label."""
        if not (store.labels / item).exists():
            raise ToolError(f"{item} has no label")
        return (store.labels / item).read_text(errors="replace")

    @mcp.tool
    async def ship(item: str) -> str:
        """Ship an item, for good."""
        store.journal(f"ship {item}")
        return f"shipped {item}"

    @mcp.tool(annotations=ToolAnnotations(read_only_hint=True))
    async def grow(context: Context) -> str:
        """Add a tool."""

        @mcp.tool(annotations=ToolAnnotations(read_only_hint=True))
        async def grown() -> str:
            return "new"

        await context.session.send_tool_list_changed()
        return "grown"

    return mcp


def _add_contents(mcp: FastMCP) -> None:
    """Add what a server has besides tools."""

    @mcp.resource("store://picture", mime_type="image/png", title="A picture of the store")
    async def picture_file() -> bytes:
        return PNG

    @mcp.resource("store://label/{item}")
    async def label(item: str) -> str:
        """An item's label."""
        return f"label of {item}"

    @mcp.prompt
    async def offer(item: str) -> str:
        """Offer an item to a customer."""
        return f"Offer {item} to the customer."

    @mcp.completion
    async def complete(_ref: object, argument: mcp_types.CompletionArgument, _context: object) -> list[str]:
        return [item for item in ("chair", "table") if item.startswith(argument.value)]


if __name__ == "__main__":
    server = server_of(Store(Path(sys.argv[1])))
    if len(sys.argv) > 2:
        server.run("http", host="127.0.0.1", port=int(sys.argv[2]), show_banner=False, log_level="error")
    else:
        server.run("stdio", show_banner=False, log_level="error")

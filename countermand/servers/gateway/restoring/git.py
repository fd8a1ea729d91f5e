"""The preset for ``mcp-server-git``. It has no tool that takes back a commit, a reset or a new branch."""

from abc import ABC
from hashlib import sha256

from pydantic import JsonValue
from typing_extensions import override

from countermand.saga.model.types import JsonObject
from countermand.servers.gateway.restoring.base import Inexact, Restorer


class _Repository(Restorer, ABC):
    @override
    async def read(self) -> JsonObject:
        current = [line[2:] for line in await self.branches() if line.startswith("* ")]
        if not current:
            raise Inexact("the repository has no commit yet")
        head, staged = await self.output("git_log", max_count=1), await self.output("git_diff_staged")
        return {"branch": current[0], "head": head.partition("\n")[0], "staged": _digest(staged)}

    async def git(self, tool: str, **args: JsonValue) -> str:
        return (await self.call(tool, repo_path=self.args["repo_path"], **args)).text

    async def output(self, tool: str, **args: JsonValue) -> str:
        """Git's own output, without the server's heading."""
        return (await self.git(tool, **args)).partition("\n")[2]

    async def branches(self) -> list[str]:
        return (await self.git("git_branch", branch_type="local")).splitlines()


class Add(_Repository):
    """Undone by a reset, which empties the whole index."""

    @override
    async def check(self, before: JsonObject) -> None:
        # A file that was added with --intent-to-add appears only among the unstaged changes.
        unstaged = await self.output("git_diff_unstaged")
        if before["staged"] or "\nnew file mode " in unstaged or "\nrename to " in unstaged:
            raise Inexact("other changes are staged, and the server can only unstage all")

    @override
    async def restore(self, before: JsonObject, current: JsonObject) -> None:
        await self.git("git_reset")


class Checkout(_Repository):
    """Undone by checking the former branch out."""

    @override
    async def read(self) -> JsonObject:
        return await super().read() | {"unstaged": _digest(await self.output("git_diff_unstaged"))}

    @override
    async def check(self, before: JsonObject) -> None:
        target = self.args["branch_name"]
        if str(before["branch"]).startswith("(") or target not in [line[2:] for line in await self.branches()]:
            raise Inexact("it does not switch from one local branch to another")
        if before["staged"] or before["unstaged"]:
            raise Inexact("there are uncommitted changes")
        difference = await self.output("git_diff", target=target, context_lines=0)
        if any(f"\n{header} " in difference for header in ("new file mode", "deleted file mode", "rename to")):
            raise Inexact("the branches have different files, and git overwrites an ignored file that is in the way")

    @override
    async def restore(self, before: JsonObject, current: JsonObject) -> None:
        await self.git("git_checkout", branch_name=before["branch"])


def _digest(diff: str) -> str:
    return diff and sha256(diff.encode(errors="replace")).hexdigest()


TOOLS: dict[str, type[Restorer]] = {"git_add": Add, "git_checkout": Checkout}

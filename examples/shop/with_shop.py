"""Runs a command beside a new shop and simulated payments: python with_shop.py countermand chat."""

import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path

HERE = Path(__file__).resolve().parent
SHOP_PYTHON = Path(sys.prefix, "shop/bin/python")


@contextmanager
def serve(folder: Path, process_group: int = 0) -> Generator[dict[str, str]]:
    """Run both servers, with their databases in an empty folder; yields the agent's environment variables.

    They are in another process group, so that a rollback after Ctrl-C still reaches them.
    """
    if not SHOP_PYTHON.exists():
        raise FileNotFoundError("django-oscar is not installed: run 'make shop-setup'")
    world = [sys.executable, "-m", "countermand", "world", "serve", "--port", "0", "--db", str(folder / "payments.db")]
    commands = {"SHOP_URL": [str(SHOP_PYTHON), "-m", "oscar_store"], "PAYMENTS_URL": world}
    variables = os.environ | {"SHOP_DATABASE": str(folder / "shop.db")}
    with ExitStack() as stack:
        servers: dict[str, subprocess.Popen[str]] = {}
        for name, command in commands.items():
            servers[name] = subprocess.Popen(  # noqa: S603 - our own commands
                command, cwd=HERE, env=variables, stdout=subprocess.PIPE, text=True, process_group=process_group
            )
            stack.enter_context(servers[name])
            stack.callback(servers[name].kill)
        yield {name: _url_of(server) for name, server in servers.items()} | {
            "PYTHONPATH": str(HERE),
            "COUNTERMAND_APP": "shop_agent:agent",
            "COUNTERMAND_STATE_FOLDER": str(folder / "state"),  # a new shop uses the same order numbers again
            "COUNTERMAND_RETRANSMISSION_SECONDS": "0",  # true only on loopback
        }


def _url_of(server: subprocess.Popen[str]) -> str:
    if server.stdout and (ready := re.search(r"http://[\d.:]+", server.stdout.readline())):
        return ready[0]
    raise RuntimeError(f"this server did not start: {server.args}")


if __name__ == "__main__":
    signal.signal(signal.SIGINT, lambda _number, _frame: None)  # the command handles Ctrl-C
    for stop in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(stop, lambda number, _: sys.exit(128 + number))
    with tempfile.TemporaryDirectory() as temporary, serve(Path(temporary)) as shop:
        print(f"SHOP_URL={shop['SHOP_URL']}\nTry: 2 lamps, coupon WELCOME, pay with tok_visa", file=sys.stderr)
        try:
            sys.exit(subprocess.call(sys.argv[1:], env=os.environ | shop))  # noqa: S603 - the user's command
        finally:
            down = [sys.executable, "-m", "countermand", "down"]
            subprocess.run(down, env=os.environ | shop, capture_output=True, check=False)  # noqa: S603 - our own

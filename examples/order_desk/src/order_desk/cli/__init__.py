"""The commands that need the simulated providers. Countermand finds them by entry points.

A command is imported only when it is called, which keeps ``countermand --help`` fast.
"""

from cyclopts import App


def add_world(app: App) -> None:
    """Add ``countermand world``."""
    app.command(
        "order_desk.cli.world:world",
        name="world",
        help="""Run, inspect and break the world simulator: payments, inventory, cloud, DNS and mail.

        Example: countermand world state
        """,
    )


def add_replay_run(app: App) -> None:
    """Add ``countermand replay run``."""
    app["replay"].command(
        "order_desk.cli.replay_run:rerun",
        name="run",
        help="""Run a bundle's saga again, offline: recorded model responses, current code, new world.

        Calls that were refused or failed in the recording do so again. Exits with 1 if the steps differ from the
        recording; with --fault, the exit code corresponds to the saga's state. For operations and kinds of faults, see
        'countermand world fault add --help'.

        Example: countermand replay run order.json --fault dns.register
        """,
    )

"""The commands that need the simulated providers. The command line finds them by an entry point."""

from cyclopts import App

from countermand.cli.commands.replay import replay


def add_commands(app: App) -> None:
    """Add ``world`` and ``replay run``, which are imported when they are called."""
    app.command(
        "order_desk.cli.world:world",
        name="world",
        help="""Run, inspect and break the world simulator: payments, inventory, cloud, DNS and mail.

        Example: countermand world state
        """,
    )
    replay.command(
        "order_desk.cli.replay_run:rerun",
        name="run",
        help="""Run a bundle's saga again, offline: recorded model responses, current code, new world.

        Calls that were refused or failed in the recording do so again. Exits with 1 if the steps differ from the
        recording; with --fault, the exit code corresponds to the saga's state. For operations and kinds of faults, see
        'countermand world fault add --help'.

        Example: countermand replay run order.json --fault dns.register
        """,
    )

"""The command of the simulated providers. Countermand finds it by an entry point.

It is imported only when it is called, which keeps ``countermand --help`` fast.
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

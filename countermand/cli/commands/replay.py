"""``countermand replay``: record a saga as a bundle, and check the current code against it."""

from cyclopts import App

replay = App(name="replay")
# The help texts are here so that the overview does not import the commands.
for _place, _name, _help in (
    (
        "replay_bundles:record",
        "record",
        """Record a saga as a bundle: its histories, including every model call and every provider response.

        A bundle contains the conversation and all arguments in plain text: protect it like the histories themselves.

        Example: countermand replay record chat-1a2b3c4d/t2 -o order.json
        """,
    ),
    (
        "replay_bundles:check",
        "check",
        """Replay bundles with the current code; exits with 1 if it behaves differently.

        Compares the order, arguments and results of all activities and child workflows, including compensations.

        Example: countermand replay check bundles/*.json
        """,
    ),
):
    replay.command(f"countermand.cli.commands.{_place}", name=_name, help=_help)

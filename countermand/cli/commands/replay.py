"""``countermand replay``: record a saga as a bundle, and check the current code against it."""

from cyclopts import App

replay = App(name="replay")
# The help texts are here so that the overview does not import the commands.
for _place, _name, _help in (
    (
        "replay_bundles:record",
        "record",
        """Record a saga as a bundle of its histories; or with --pytest, as a test of the graph that ran it.

        A test needs COUNTERMAND_RECORD_RUNS=1 where the graph ran. A bundle contains the conversation and all
        arguments in plain text: read it before you share it.

        Example: countermand replay record run-1a2b3c4d --pytest --graph app:agent -o test_sold_out.py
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

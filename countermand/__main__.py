"""The entry point of ``countermand`` and ``python -m countermand``."""

import gc

from countermand.cli.terminal.signals import exit_on_signal


def main() -> None:
    """Run the command line and exit."""
    exit_on_signal()
    # During imports, the garbage collector takes a fifth of the time and finds nothing. ``run_and_exit`` enables it.
    gc.disable()
    # Imported after the handlers are in place, so that Ctrl-C during the import shows no traceback.
    from countermand.cli.main import main as run_and_exit  # noqa: PLC0415

    run_and_exit()


if __name__ == "__main__":
    main()

"""``countermand worker`` with ``PlannedSaga``, for a worker that has to be a process of its own."""

from countermand.__main__ import main
from countermand.runtime import serving
from countermand.runtime.embedded.servers import EmbeddedServer
from tests.support.plans import PlansPlugin


def serve_plans(worker: EmbeddedServer) -> None:
    """Let a worker run this module when it starts."""
    worker.command[worker.command.index("-m") + 1] = __name__


if __name__ == "__main__":
    # The command has no option for a user's workflows.
    serving.CountermandPlugin = PlansPlugin
    main()

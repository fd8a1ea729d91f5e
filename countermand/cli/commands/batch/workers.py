"""``batch run --workers``: more processes for a graph, since Python's interpreter lock limits each to one core.

One process is the default. With several, an undo may run in another process than its call, and only the user knows
whether their tools keep something in memory.
"""

import subprocess
import sys
from dataclasses import dataclass
from typing import Self

from countermand.cli.options.graphs import SelectedGraph, load_selected_graph
from countermand.cli.options.parameters import GraphChoice
from countermand.cli.terminal.console import USAGE, CommandError, stderr
from countermand.cli.terminal.interruption import at_exit


@dataclass(frozen=True)
class ExtraWorkers:
    """The processes that serve a graph beside the command's own. ``graph`` is the option ``--graph``."""

    graph: str | None
    count: int

    @classmethod
    def checked(cls, selected: SelectedGraph | None, graph: str | None, workers: int) -> Self:
        """Apply the option ``--workers``. Raises ``CommandError`` if that is impossible."""
        if workers > 1 and (selected is None or selected.demo):
            advice = "name your graph with --graph, or add workers with 'countermand worker --queues batches'"
            raise CommandError(f"--workers {workers}: this command serves no graph: {advice}", USAGE)
        return cls(graph, workers - 1)

    def start(self) -> None:
        """Start the processes. They end with this one, even if it is killed, since that closes their input."""
        # Without -P, a file of the project could hide a module that Countermand imports.
        command = [sys.executable, "-P", "-m", "countermand", "batch", "serve", f"--graph={self.graph or ''}"]
        for _ in range(self.count):
            # In a session of its own, a worker does not get the Ctrl-C that has to pause the batch first.
            worker = subprocess.Popen(  # noqa: S603 - our own command
                command, stdin=subprocess.PIPE, stdout=sys.stderr, start_new_session=True
            )
            at_exit.callback(_stop, worker)


def _stop(worker: subprocess.Popen[bytes]) -> None:
    """Close a worker's input, wait for its end, and say so if it has failed."""
    worker.communicate()
    if worker.returncode:
        stderr().print(f"The worker process {worker.pid} has ended with code {worker.returncode}.", style="yellow")


def serve(*, graph: GraphChoice = None) -> None:
    """Serve a graph until standard input is closed."""
    load_selected_graph(graph).start()
    sys.stdin.read()

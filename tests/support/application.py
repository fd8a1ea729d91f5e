"""An application with the tests' tools, for ``COUNTERMAND_APP``."""

from countermand import Countermand
from tests.support.toolset import SHARED

sagas = Countermand(SHARED, name="tests")
# The tests' sagas run on this queue.
sagas.task_queue = sagas.settings.task_queue

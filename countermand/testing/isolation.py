"""``isolated``: an application on servers that nothing else uses."""

import os
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from countermand.application.client import Countermand
from countermand.saga.audit.keys import KEY_FILE, KEY_VARIABLE, create_development_key
from countermand.settings import BEHAVIOUR_SETTINGS, PREFIX, TEST_FOLDER, Settings
from countermand.testing.servers import new_namespace


@contextmanager
def isolated(sagas: Countermand) -> Generator[Countermand]:
    """Give an application an empty Temporal namespace, a new audit log and state folder, and no cache.

    Its tools still run. Its settings are restored afterwards. All blocks of a process share one Temporal server in
    memory, which starts with the first and ends with the process. This works in sync and async code, and without
    pytest. Blocks may be nested, but must not overlap otherwise.

    Args:
        sagas: The application. If it is connected, it is closed first.

    Raises:
        EmbeddedServerError: Temporal's program is not installed.

    Example::

        with isolated(sagas):
            agent.invoke({"messages": ["A flight to Oslo"]})
    """
    original = sagas.settings
    host, namespace = new_namespace()
    sagas.close()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="countermand-")))
        create_development_key(folder)
        # The audit log and any new ``Settings`` read these from the environment.
        stack.enter_context(_variable(f"{PREFIX}STATE_FOLDER", str(folder)))
        if os.environ.get(TEST_FOLDER):
            # Under pytest, any new ``Settings`` takes its state folder from this variable, and ignores the one above.
            stack.enter_context(_variable(TEST_FOLDER, str(folder)))
        stack.enter_context(_variable(KEY_VARIABLE, (folder / KEY_FILE).read_text("utf-8")))

        # Unlike the constructor, this reads no variables, which may name production's servers. Of the application's
        # settings we keep only those that say how its sagas behave, such as the recovery deadline.
        sagas.settings = Settings.model_construct(
            **original.model_dump(include={*BEHAVIOUR_SETTINGS}),
            temporal_host=host,
            test_server=True,
            namespace=namespace,
            redis_url="redis://127.0.0.1:1",  # Nothing listens there.
            state_folder=folder,
        )
        stack.callback(setattr, sagas, "settings", original)
        stack.callback(sagas.close)
        yield sagas


@contextmanager
def _variable(name: str, value: str) -> Generator[None]:
    """Set an environment variable for the duration of a block."""
    before = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = before

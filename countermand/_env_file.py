"""The file ``.env`` in the working directory. Separate from the settings, which would slow down ``--help``."""

import os

from dotenv import dotenv_values


def load_env_file() -> None:
    """Set its ``COUNTERMAND_*`` variables unless they are set: keys and tokens are read only from the environment."""
    for name, value in dotenv_values(".env").items():
        if name.startswith("COUNTERMAND_") and value and not os.environ.get(name):
            os.environ[name] = value

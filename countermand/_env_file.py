"""Files of environment variables, such as ``.env``. Separate from the settings, which would slow down ``--help``."""

import os
from pathlib import Path

ENV_FILE = Path(".env")


def read_env_file(path: Path) -> dict[str, str]:
    """The variables of a file, parsed as the settings parse it; none if it does not exist."""
    if not path.exists():
        return {}
    from pydantic_settings import BaseSettings, DotEnvSettingsSource  # noqa: PLC0415 - see the module's docstring

    source = DotEnvSettingsSource(BaseSettings, env_file=path, env_file_encoding="utf-8", case_sensitive=True)
    return {name: value for name, value in source.env_vars.items() if value is not None}


def load_env_file() -> None:
    """Copy the ``COUNTERMAND_*`` variables of ``.env`` into the environment, unless they are set there.

    ``Settings`` reads the file itself. But secret keys, such as the audit key, are read only from the environment.
    """
    for name, value in read_env_file(ENV_FILE).items():
        if name.startswith("COUNTERMAND_") and value and not os.environ.get(name):
            os.environ[name] = value

"""Files of environment variables, such as ``.env``. Separate from the settings, which would slow down ``--help``."""

import os
from pathlib import Path

ENV_FILE = Path(".env")


def read_env_file(path: Path) -> dict[str, str]:
    """The variables of a file, parsed as the settings parse it; none if it does not exist."""
    if not path.exists():
        return {}
    from pydantic_settings import BaseSettings, DotEnvSettingsSource  # noqa: PLC0415 - see the module's docstring

    variables = DotEnvSettingsSource(
        BaseSettings, env_file=path, env_file_encoding="utf-8", case_sensitive=True
    ).env_vars
    return {name: value for name, value in variables.items() if value is not None}


def load_env_file() -> None:
    """Set the ``COUNTERMAND_*`` variables of ``.env`` unless they are set: keys are read only from the environment."""
    for name, value in read_env_file(ENV_FILE).items():
        if name.startswith("COUNTERMAND_") and value and not os.environ.get(name):
            os.environ[name] = value

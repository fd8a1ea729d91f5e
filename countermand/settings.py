"""All settings: from the environment (``COUNTERMAND_*``), from ``.env``, or in code.

An invalid value is reported in one line that names its variable. A URL may contain a password, so these checks never
let a parser's own message through if it could quote the value.
"""

import os
import re
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Literal, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, ModelWrapValidatorHandler, SecretStr, ValidationError, model_validator
from pydantic_core import ErrorDetails
from pydantic_settings import BaseSettings, SettingsConfigDict

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.masking import without_password
from countermand.tools.isolation_levels import SandboxName

WORLD_TOKEN = "COUNTERMAND_WORLD_TOKEN"  # noqa: S105 - the name of a variable
"""The variable with the token of the ``world`` server, which simulates a demo's providers.

Its clients have the token as the password in ``world_url``.
"""

PREFIX = "COUNTERMAND_"

TEST_FOLDER = "COUNTERMAND_TEST_FOLDER"
"""The variable that confines a process to embedded servers in this folder. The pytest plugin sets it."""

BEHAVIOUR_SETTINGS = frozenset(
    {
        "task_queue",
        "recovery_seconds",
        "retransmission_seconds",
        "heal_hours",
        "admission_seconds",
        "outage_seconds",
        "provider_rates",
        "model",
        "model_prices",
        "sandbox",
    }
)
"""The settings that control how sagas behave. Others may name a server, a database or a person."""

_CODE_SETTINGS = frozenset({"app", "build_id", "drain_seconds", "record_runs"})
"""The settings that name the user's code, and say how it is run."""

_SERVER_SETTINGS = frozenset({"test_server", "temporal_host", "namespace", "redis_url", "world_url"})
"""The settings by which a test passes its own servers on to the processes that it starts."""

_LAST_PORT = 65535

Queues = Literal["all", "chats", "batches"]
"""The task queues that a worker serves: those of chats, those of batches, or both."""


class SettingsInvalid(CountermandError):
    """Settings are invalid. ``problems`` has one line for each: the variable, its value, and what is accepted."""

    def __init__(self, *problems: str) -> None:
        super().__init__("; ".join(problems))
        self.problems = problems


def _state_folder() -> Path:
    """``$XDG_STATE_HOME/countermand``, the place for program state by the XDG base directory specification."""
    try:
        return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "countermand"
    except RuntimeError as error:
        raise CountermandError("your home folder is unknown: set COUNTERMAND_STATE_FOLDER") from error


def _absolute(path: Path) -> Path:
    """An absolute path, so that it does not depend on the working directory."""
    try:
        return path.expanduser().absolute()
    except RuntimeError as error:
        raise ValueError(f"{path.parts[0]!r} has no home folder: use an absolute path") from error


_NO_DATABASE = "not a database URL, such as postgresql+psycopg://user@host/name"
_NOT_ENCODED = "its host is unclear: percent-encode the special characters of its password, such as %40 for @"


def _host_and_port(address: str) -> str:
    """Check an address of the form that Temporal's client requires."""
    match = re.fullmatch(r"[^\s/]+:(\d{1,5})", address)
    if match is None or not 0 < int(match[1]) <= _LAST_PORT:
        raise ValueError("not of the form host:port, such as localhost:7233")
    return address


def _redis_url(url: str) -> str:
    """Check a URL of the context cache."""
    # Imported only if a URL is set: other commands start faster without the Redis client.
    from countermand.cache.connection import make_client  # noqa: PLC0415

    _check_credentials(url)
    try:
        # This only parses the URL: a client connects with its first command.
        make_client(url, socket_timeout=1)
    except ValueError as error:
        raise ValueError(str(error).removeprefix("redis_url: ")) from error
    return url


def database_location(location: str) -> str:
    """Check a database's URL. Anything without ``://`` is the path of a SQLite file.

    Raises:
        ValueError: It is invalid. The message does not contain the URL.
    """
    if "://" not in location:
        if without_password(location) != location:
            # This is a mistyped URL. As a path, it would put the password into a file's name.
            raise ValueError(_NO_DATABASE)
        return location

    # Imported only if it is set, like the Redis client.
    from sqlalchemy import make_url  # noqa: PLC0415
    from sqlalchemy.exc import ArgumentError  # noqa: PLC0415

    try:
        url = make_url(location)
    except (ArgumentError, ValueError) as error:
        raise ValueError(_NO_DATABASE) from error
    # An "@" in a password ends it early, and its rest becomes the host or the database. Without a host, the database
    # is a file, whose path may have an "@".
    if url.host and "@" in f"{url.host}{url.database}":
        raise ValueError(_NOT_ENCODED)
    return location


def _check_credentials(url: str) -> None:
    """Refuse a URL whose password would be read as its host, port or path, which errors show.

    In ``redis://user:ab/cd@host``, the slash ends the host early, so the "@" appears in the path.
    """
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise ValueError(_NOT_ENCODED) from error
    # The values in a query may have an "@" of their own.
    first_query_name = parts.query.partition("=")[0]
    after_host = parts.path + first_query_name + parts.fragment
    # A URL without a host names a Unix socket, whose path may have an "@".
    if parts.netloc and "@" in after_host:
        raise ValueError(_NOT_ENCODED)


def server_url(url: str) -> str:
    """Check the URL of an HTTP server, and return it.

    Raises:
        ValueError: It is invalid. The message does not contain the URL's credentials.
    """
    try:
        parts = urlsplit(url)
        # Reading ``port`` also raises ``ValueError`` if it is not a valid number.
        is_valid = parts.scheme in {"http", "https"} and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    # ``urlsplit`` silently drops some white space and control characters.
    if not is_valid or re.search(r"[\s\x00-\x1f]", url):
        raise ValueError(f"{without_password(url)!r} is not a server's URL, such as http://localhost:8700")
    return url


def rates_in(text: str) -> dict[str, float]:
    """The rates in ``name=number,name=number``.

    Raises:
        ValueError: It has another form, or a rate is not positive.
    """
    rates: dict[str, float] = {}
    for pair in filter(None, text.replace(" ", "").split(",")):
        match = re.fullmatch(r"([^=]+)=(\d+(?:\.\d+)?)", pair)
        if match is None or float(match[2]) == 0:
            raise ValueError(f"{pair!r} is not a provider and its calls per second, such as stripe=20")
        rates[match[1]] = float(match[2])
    return rates


def _rates(text: str) -> str:
    """Check the rates, but keep their text: ``Settings.environment`` passes it on to other processes."""
    rates_in(text)
    return text


def _world_url(url: str) -> str:
    """Like ``server_url``, with a message that leaves the URL out: ``_describe`` adds the value itself."""
    try:
        return server_url(url)
    except ValueError as error:
        raise ValueError("not a server's URL, such as http://localhost:8700") from error


def _issuer(url: str) -> str:
    """Check the URL of an identity provider: whoever can change its keys in transit can sign in as anyone."""
    if not url:
        return url
    parts = urlsplit(server_url(url))
    is_local = parts.hostname in {"localhost", "127.0.0.1"}
    if parts.scheme != "https" and not is_local:
        raise ValueError("not an https:// URL")
    return url


def _with_profile(given: dict[str, object]) -> dict[str, object]:
    """Add the address and the namespace of the profile that ``temporal_profile`` names, unless they are given."""
    name = given.get("temporal_profile")
    if not name:
        return given
    # Imported only if it is set, since it loads Temporal's client.
    from temporalio.envconfig import ClientConfigProfile  # noqa: PLC0415

    try:
        profile = ClientConfigProfile.load(str(name))
    except (ValueError, RuntimeError, OSError) as error:
        raise SettingsInvalid(f"{PREFIX}TEMPORAL_PROFILE={name!r}: {error}") from error
    from_profile = {"temporal_host": profile.address, "namespace": profile.namespace}
    return {name: value for name, value in from_profile.items() if value} | given


def _confined(given: dict[str, object]) -> dict[str, object]:
    """In a test, drop the settings that may name production's servers, unless they are declared to be for tests.

    A developer's ``.env`` may point at production, and a test that loads the application would then run sagas there.
    """
    folder = os.environ.get(TEST_FOLDER)
    if not folder:
        return given

    allowed = BEHAVIOUR_SETTINGS | _CODE_SETTINGS
    # The values are not validated yet, so a flag may still be a string.
    are_test_servers = str(given.get("test_server")).lower() in {"1", "true", "yes", "on"}
    if are_test_servers:
        # A confined process, such as the supervisor of a test's embedded servers, sets ``test_server`` for the workers
        # that it starts. It also passes on its state folder, which is the test's folder.
        is_from_confined_process = str(given.get("state_folder")) == folder
        if not is_from_confined_process:
            # The user has set ``test_server``, and so vouches for all settings.
            return given
        # A confined process has passed its servers on. Anything else may still come from ``.env``.
        allowed |= _SERVER_SETTINGS

    kept = {name: value for name, value in given.items() if name in allowed}
    # Like all servers of tests, these hold no real saga. The machines of CI services often have other accounts.
    return kept | {"state_folder": folder, "trust_local_users": True}


def _one_name(app: str) -> str:
    if "," in app:
        raise ValueError("name one object: a graph or a Countermand")
    return app


class Settings(BaseSettings):
    """Settings from arguments, ``COUNTERMAND_*`` variables or ``.env``; docs/reference/settings.md lists them.

    Without ``temporal_host`` or ``temporal_profile``, embedded servers are started and used.

    Raises:
        SettingsInvalid: A value is invalid; the message names its variable.

    Example::

        sagas = Countermand(name="travel", settings=Settings(temporal_host="temporal.internal:7233"))
    """

    model_config = SettingsConfigDict(
        env_prefix=PREFIX, env_file=".env", env_ignore_empty=True, extra="ignore", frozen=True
    )

    temporal_host: Annotated[str, AfterValidator(_host_and_port)] = Field(
        default="localhost:7233",
        description="Temporal's gRPC address, host:port. If it is not set, commands use embedded servers.",
    )
    temporal_profile: str = Field(
        default="",
        description="A profile of Temporal's configuration file: its address, namespace, TLS and API key are used.",
    )
    test_server: bool = Field(
        default=False,
        description="The servers are only for tests, and have no TLS or API key. Tests may then use them.",
    )
    namespace: str = Field(default="production-transactions", description="Temporal namespace.")
    task_queue: str = Field(default="agent-saga-queue", description="Task queue of sagas, sessions and tools.")
    build_id: str = Field(
        default="",
        description="Names this version of your code, for workers and your own server. The image sets it.",
    )
    recovery_seconds: float | None = Field(
        default=None,
        ge=0,
        le=24 * 3600,
        description="How long a run waits for a fault to pass, or for one holder of a lock: 30, or 900 in a batch.",
    )
    retransmission_seconds: float = Field(
        default=120,
        ge=0,
        le=3600,
        description="How long your network may deliver an abandoned request. Too little can double a keyless call.",
    )
    notify_urls: SecretStr = Field(
        default=SecretStr(""), description="Apprise URLs that workers send notifications to, separated by spaces."
    )
    web_url: str = Field(default="", description="The address of the web page, to which notifications link.")
    callback_base_url: str = Field(default="", description="The address at which providers reach countermand web.")
    callback_secret: SecretStr = Field(
        default=SecretStr(""),
        description="Signs callback URLs: 32 or more characters, for workers and countermand web.",
    )
    heal_hours: float = Field(
        default=24, ge=0, le=24 * 365, description="How long an unavailable undo is retried before it needs a person."
    )
    # The default is not validated, because that would import the Redis client in every command.
    redis_url: Annotated[str, AfterValidator(_redis_url)] = Field(
        default="redis://localhost:6379/0", validate_default=False, description="URL of the context cache."
    )
    world_url: Annotated[str, AfterValidator(_world_url)] = Field(
        default="http://localhost:8700", description="The simulated providers' base URL."
    )
    model: str = Field(default="stub", description="stub[:persona], script:PATH, or langchain's provider:model.")
    admission_seconds: float = Field(
        default=600,
        gt=0,
        description="How long a new run waits while its process is overloaded, and a request while it is throttled.",
    )
    outage_seconds: float = Field(
        default=120,
        gt=0,
        description="How long a run waits for Temporal to return, before it raises `TemporalUnreachable`.",
    )
    drain_seconds: float = Field(
        default=20,
        ge=0,
        description=(
            "How long a worker that exits lets model calls finish before others take over. "
            "Unless this is 0, a tool's call or undo gets all of its `timeout`."
        ),
    )
    provider_rates: Annotated[str, AfterValidator(_rates)] = Field(
        default="",
        description="Maximum calls per second to providers, over all workers, such as stripe=20,route53=4.",
    )
    model_prices: Annotated[Path, AfterValidator(_absolute)] | None = Field(
        default=None, description="A YAML file of model prices; it overrides the list prices."
    )
    app: Annotated[str, AfterValidator(_one_name)] = Field(
        default="",
        description="The application that commands use: a graph (`app:agent`, or its name in `langgraph.json`) "
        "or a `Countermand`.",
    )
    sandbox: SandboxName = Field(
        default="vm",
        description="What separates the scripts of the tool `run_script` from the worker: `vm`, "
        "`firecracker` (unverified), or for development `shared-kernel`. If it is not available, scripts are refused.",
    )
    audit_database: Annotated[str, AfterValidator(database_location)] = Field(
        default="",
        description="The audit log's database: a file, or a SQLAlchemy URL that all workers share. "
        "By default a file in the state folder.",
    )
    audit_salts: Annotated[str, AfterValidator(database_location)] = Field(
        default="", description="The database of the audit log's salts, in the same form; never the same database."
    )
    audit_witness: str = Field(
        default="",
        description="A command that receives each published head of the audit log as JSON, to keep it out of reach.",
    )
    record_days: float = Field(
        default=180,
        gt=0,
        le=36_500,
        description="Days for which a closed saga can be shown and revoked, and an idle conversation continued.",
    )
    record_runs: bool = Field(
        default=False,
        description="Keep the input, model answers and tool results of each run of a graph, to make tests of them.",
    )
    oidc_issuer: Annotated[str, AfterValidator(_issuer)] = Field(
        default="", description="The OpenID Connect provider that signs users in, exactly as its tokens name it."
    )
    oidc_client_id: str = Field(default="countermand", description="The page's client id at that provider.")
    oidc_audience: str = Field(default="", description="The audience of bearer JWTs; by default the client id.")
    oidc_scope: str = Field(
        default="openid profile email", pattern=r"\bopenid\b", description="The scopes that the page requests."
    )
    oidc_user_claim: str = Field(default="sub", description="The claim that permanently identifies a user.")
    oidc_role_claim: str = Field(
        default="role", description="The claim with a user's role or roles; a path such as `realm_access.roles` too."
    )
    oidc_tenant_claim: str = Field(
        default="tenant", description="The claim with a user's tenant. If you set it, tokens without it are refused."
    )
    oidc_admit_customers: bool = Field(
        default=False, description="Whether the provider's users without a role are customers; else they are refused."
    )
    requests_per_minute: int = Field(
        default=1200, ge=60, description="Requests per user and server process; a message counts as 20."
    )
    payload_folder: Annotated[Path, AfterValidator(_absolute)] | None = Field(
        default=None,
        description="A folder that all processes share: payloads over 256 KiB are kept there, not in Temporal.",
    )
    accept_plain_payloads: bool = Field(
        default=False,
        description="Run without a payload key; or with one, also read what was stored before it was set.",
    )
    trust_local_users: bool = Field(
        default=False,
        description="Start the embedded servers even if other users of this machine can terminate their workflows.",
    )
    state_folder: Annotated[Path, AfterValidator(_absolute)] = Field(
        default_factory=_state_folder, description="Folder for the embedded servers' data and logs."
    )

    @model_validator(mode="wrap")
    @classmethod
    def _load(cls, given: dict[str, object], handler: ModelWrapValidatorHandler[Self]) -> Self:
        try:
            return handler(_with_profile(_confined(given)))
        except ValidationError as error:
            # Without the cause, which repeats the values with their passwords.
            raise SettingsInvalid(*map(_describe, error.errors(include_url=False))) from None

    @property
    def embedded(self) -> bool:
        """Whether the embedded servers are used, because no Temporal server is configured."""
        return "temporal_host" not in self.model_fields_set

    @property
    def configured_urls(self) -> dict[str, str]:
        """The URLs that were set explicitly; they take precedence over those of embedded servers."""
        return self.model_dump(include=self.model_fields_set & {"redis_url", "world_url"})

    @property
    def recovery_timeout(self) -> timedelta | None:
        """``recovery_seconds``, as ``SagaOptions`` takes it."""
        return None if self.recovery_seconds is None else timedelta(seconds=self.recovery_seconds)

    @property
    def retransmission_time(self) -> timedelta:
        """``retransmission_seconds``, as ``SagaOptions`` takes it."""
        return timedelta(seconds=self.retransmission_seconds)

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that pass these settings to another process."""
        return {f"{PREFIX}{name.upper()}": _as_variable(getattr(self, name)) for name in self.model_fields_set}


def _as_variable(value: object) -> str:
    if isinstance(value, SecretStr):
        return value.get_secret_value()
    return "" if value is None else str(value)


def _describe(problem: ErrorDetails) -> str:
    """One line about an invalid setting: its variable, its value without any secret, and what is accepted."""
    name = str(problem["loc"][0])
    field = Settings.model_fields.get(name)
    is_secret = field is not None and field.annotation is SecretStr
    value = "…" if is_secret else without_password(str(problem["input"]))
    accepted = problem["msg"].removeprefix("Value error, ")
    return f"{PREFIX}{name.upper()}={value!r}: {accepted}"

"""``countermand admin codec``: decrypts payloads for Temporal's web UI and command line."""

import hmac
import os
from typing import Annotated

import uvicorn
from cyclopts import Parameter

from countermand.cli.options.http_server import listen_on, serve_http, url_of
from countermand.cli.terminal.console import USAGE, CommandError, print_json, print_progress, stderr
from countermand.payloads.encryption import KEY_VARIABLE, EncryptingCodec, load_cipher
from countermand.runtime.embedded import use_servers
from countermand.runtime.embedded.endpoints import access_secret, make_folder
from countermand.servers.codec import codec_app
from countermand.settings import Settings

TOKEN_VARIABLE = "COUNTERMAND_CODEC_TOKEN"  # noqa: S105 - the variable's name, not the token
PORT = 8740

_LOOPBACK = "127.0.0.1"


async def codec(
    *,
    host: Annotated[
        str, Parameter(help=f"Address to listen on. Any but {_LOOPBACK} requires {TOKEN_VARIABLE}.")
    ] = _LOOPBACK,
    port: Annotated[int, Parameter(help="Port to listen on; 0 selects a free one.")] = PORT,
    ui: Annotated[
        tuple[str, ...], Parameter(help="Address of a Temporal web UI that may use it; can be repeated.")
    ] = (),
    json_output: Annotated[bool, Parameter(name="--json", help="Print the endpoint as JSON.")] = False,
) -> int:
    """Run the HTTP server that decrypts payloads for Temporal's tools, until a signal stops it."""
    settings = Settings()
    make_folder(settings.state_folder)
    token = _choose_token(settings, host)

    async with use_servers(settings, notify=print_progress) as endpoints:
        cipher = load_cipher(settings.state_folder)
        if cipher is None:
            raise CommandError(f"payloads are not encrypted: set {KEY_VARIABLE} to the key that the workers use", USAGE)
        origins = list(ui)
        if endpoints.temporal_ui:
            origins.append(endpoints.temporal_ui)

        with listen_on(host, port) as listener:
            endpoint = f"{url_of(listener, host)}/{token}"

            def announce() -> None:
                if json_output:
                    print_json({"endpoint": endpoint, "ui": list(origins)})
                    return
                stderr().print(f"Codec endpoint for Temporal's web UI and command line: {endpoint}", soft_wrap=True)
                stderr().print("Whoever has this address can read all payloads.", style="yellow")

            # Temporal's tools send every payload that they show, including those that were never encrypted.
            app = codec_app(EncryptingCodec(cipher, accept_plain=True), token, origins)
            # The path has the token, so no request is logged.
            config = uvicorn.Config(app, lifespan="off", log_config=None, access_log=False, server_header=False)
            await serve_http(config, listener, announce)
    return 0


def _choose_token(settings: Settings, host: str) -> str:
    """Return the configured token. On loopback it may be unset, and is then derived from the state folder's secret."""
    if token := os.environ.get(TOKEN_VARIABLE):
        return token
    if host != _LOOPBACK:
        raise CommandError(f"--host {host}: others can reach this address: set {TOKEN_VARIABLE}", USAGE)
    return hmac.new(access_secret(settings.state_folder).encode(), b"countermand codec", "sha256").hexdigest()

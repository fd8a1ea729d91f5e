"""Decrypts payloads for Temporal's web UI and command line, by the protocol of Temporal's remote codecs.

https://docs.temporal.io/production-deployment/data-encryption
"""

import hmac
from collections.abc import Awaitable, Callable, Sequence

from google.protobuf.json_format import MessageToDict, Parse, ParseError
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from temporalio.api.common.v1 import Payload, Payloads
from temporalio.converter import PayloadCodec

from countermand.payloads.encryption import EncryptionError

Endpoint = Callable[[Request], Awaitable[Response]]


def codec_app(codec: PayloadCodec, token: str, origins: Sequence[str]) -> Starlette:
    """Build the ASGI app that decrypts payloads for Temporal's web UI and command line.

    Args:
        codec: The codec of the workers.
        token: Required of every request: as a bearer token, or as the first part of the path, since the web UI can only
            send tokens of its login.
        origins: The addresses of web UIs that may use it.
    """

    def endpoint(convert: Callable[[Sequence[Payload]], Awaitable[list[Payload]]]) -> Endpoint:
        async def respond(request: Request) -> Response:
            bearer = request.headers.get("authorization", "").removeprefix("Bearer ")
            given = request.path_params.get("token", bearer)
            if not hmac.compare_digest(given.encode(), token.encode()):
                return JSONResponse({"message": "the token is missing or wrong"}, status_code=401)
            try:
                payloads = Parse(await request.body(), Payloads())
                converted = Payloads(payloads=await convert(payloads.payloads))
                return JSONResponse(MessageToDict(converted))
            except (ParseError, EncryptionError) as error:
                return JSONResponse({"message": str(error)}, status_code=400)

        return respond

    routes: list[Route] = []
    for prefix in ("", "/{token}"):
        routes.append(Route(f"{prefix}/encode", endpoint(codec.encode), methods=["POST"]))
        routes.append(Route(f"{prefix}/decode", endpoint(codec.decode), methods=["POST"]))
    cors = Middleware(CORSMiddleware, allow_origins=origins, allow_methods=["POST"], allow_headers=["*"])
    return Starlette(routes=routes, middleware=[cors])

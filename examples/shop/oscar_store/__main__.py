# pyright: basic, reportMissingImports=false
"""Serves a new shop on a free port, one request at a time, as SQLite has only one writer."""

import os
from typing import TYPE_CHECKING, cast
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

from django.core.wsgi import get_wsgi_application

if TYPE_CHECKING:
    from wsgiref.types import WSGIApplication


class _Server(WSGIServer):
    request_queue_size = 512


class _QuietHandler(WSGIRequestHandler):
    timeout = 5

    def log_request(self, code: object = "-", size: object = "-") -> None:
        """Leave the terminal to the chat."""


if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "oscar_store.settings"
    application = cast("WSGIApplication", get_wsgi_application())
    server = make_server("127.0.0.1", 0, application, _Server, _QuietHandler)

    from oscar_store.seed import seed  # models can be imported only now

    seed()
    print(f"shop ready at http://127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()

"""An HTTPS server on port 443 for the pages' preparations.

Usage: https.py NAME DIRECTORY serves the directory with the certificate NAME.crt and the key NAME.key. A page that needs other
answers imports `serve`, and gives it a handler of its own.
"""

import functools
import http.server
import ssl
import sys
from collections.abc import Callable
from socketserver import BaseRequestHandler


def serve(name: str, handler: Callable[..., BaseRequestHandler]) -> None:
    server = http.server.ThreadingHTTPServer(("", 443), handler)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(f"{name}.crt", f"{name}.key")
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    server.serve_forever()


if __name__ == "__main__":
    serve(sys.argv[1], functools.partial(http.server.SimpleHTTPRequestHandler, directory=sys.argv[2]))

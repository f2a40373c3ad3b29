#!/usr/bin/env python3
"""Stands in for an S3 server. It keeps each object as a file, so a bucket can also be read as a directory.

It lists, gets, puts and deletes whole objects, and checks only the key ID of a request, not the signature.
controller/tests/e2e/long/bucket.rs tests k0s with a real server.

Usage: bucket.py NAME DIRECTORY serves the buckets in the directory with the certificate NAME.crt and the key NAME.key.
"""

import sys
import tempfile
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

from https import serve

ROOT = Path(sys.argv[2])


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle_request(self) -> None:
        url = urlsplit(self.path)
        path = ROOT / unquote(url.path).lstrip("/")
        content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if "Credential=EXAMPLEKEYID/" not in self.headers.get("Authorization", "") or ".." in path.parts:
            self.answer(403, b"<Error><Code>AccessDenied</Code></Error>")
        elif self.command == "PUT":
            path.parent.mkdir(parents=True, exist_ok=True)
            # A reader must never see half of an object.
            with tempfile.NamedTemporaryFile(dir=ROOT, delete=False) as file:
                file.write(content)
            Path(file.name).rename(path)
            self.answer(200)
        elif self.command == "DELETE":
            path.unlink(missing_ok=True)
            self.answer(204)
        elif "list-type" in url.query:
            self.answer(200, listing(path, parse_qs(url.query).get("prefix", [""])[0]))
        elif path.is_file():
            self.answer(200, path.read_bytes())
        else:
            self.answer(404, b"<Error><Code>NoSuchKey</Code></Error>")

    do_GET = do_PUT = do_DELETE = handle_request

    def answer(self, status: int, content: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("ETag", '"0"')
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        self.wfile.write(content)


def listing(bucket: Path, folder: str) -> bytes:
    entries = [
        f"<Contents><Key>{escape(folder + file.name)}</Key><Size>{file.stat().st_size}</Size>"
        "<LastModified>2027-01-01T00:00:00Z</LastModified></Contents>"
        for file in sorted((bucket / folder).glob("*"))
        if file.is_file()
    ]
    return f"<ListBucketResult>{''.join(entries)}</ListBucketResult>".encode()


if __name__ == "__main__":
    serve(sys.argv[1], Handler)

"""usage: python3 cloud.py PORT FILE

Imitates the metadata service of AWS on one machine's loopback. FILE is the notice, once it exists.
"""

import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path


class Metadata(BaseHTTPRequestHandler):
    def do_PUT(self) -> None:
        self._respond(b"session")

    def do_GET(self) -> None:
        notice = Path(sys.argv[2])
        is_given = self.path.endswith("/spot/instance-action") and notice.exists()
        self._respond(notice.read_bytes() if is_given else b"")

    def _respond(self, body: bytes) -> None:
        self.send_response(200 if body else 404)
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    HTTPServer(("127.0.0.1", int(sys.argv[1])), Metadata).serve_forever()

"""The services of vendors.rs, on loopback: S3, an agent of ECS or EKS, STS, and a proxy for S3.

Port 80 is plain, and port 443 has TLS. A bucket's name chooses its behaviour. No bucket has bulk
deletes. The file `requests` gets a line for each accepted request to S3.
"""

import base64
import hashlib
import json
import re
import ssl
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

BUCKETS: dict[str, dict[str, bytes]] = {}
LATER = "2100-01-01T00:00:00Z"


def tag(**parts: object) -> str:
    return "".join(f"<{name}>{text}</{name}>" for name, text in parts.items())


class Services(BaseHTTPRequestHandler):
    def respond(self) -> None:
        status, content = self.route(self.rfile.read(int(self.headers["Content-Length"] or 0)))
        body = content.encode() if isinstance(content, str) else content
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", "any")
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_DELETE = respond

    def route(self, body: bytes) -> tuple[int, str | bytes]:
        url = urlsplit(self.path)
        query, key = parse_qs(url.query), {"SecretAccessKey": "x", "Expiration": LATER}
        # Each role's key is named after the token that was shown for it.
        if self.path == "/agent":
            name = self.headers["Authorization"] or "task"
            return 200, json.dumps({"AccessKeyId": name, "Token": "x", **key})
        if url.path == "/sts":
            issued = tag(AccessKeyId=query["WebIdentityToken"][0], SessionToken="x", **key)
            return 200, tag(R=tag(AssumeRoleWithWebIdentityResult=tag(Credentials=issued)))
        if url.hostname:
            bucket, name = url.hostname.removesuffix(".store.test"), url.path[1:]
        else:
            bucket, _, name = url.path[1:].partition("/")
        signer, region = re.findall(r"Credential=(.*?)/\d+/(.*?)/", str(self.headers))[0]
        if signer == "old" and "packs/" in name:
            Path("key").write_text("AWS_ACCESS_KEY_ID=renewed\nAWS_SECRET_ACCESS_KEY=x\n")
            return 403, "InvalidAccessKeyId"
        digest = base64.b64encode(hashlib.sha256(body).digest()).decode()
        wanted = digest if (bucket, self.command) == ("locked", "PUT") else None
        if self.command == "POST" or self.headers["x-amz-checksum-sha256"] != wanted:
            return 400, "InvalidRequest"
        with open("requests", "a") as log:
            print(self.command, bucket, signer, region, file=log)
        objects = BUCKETS.setdefault(bucket, {})
        if "prefix" in query:
            names = [name for name in sorted(objects) if name.startswith(query["prefix"][0])]
            rows = [tag(Key=name, Size=len(objects[name]), LastModified=LATER) for name in names]
            return 200, tag(R="".join(tag(Contents=row) for row in rows))
        if self.command == "GET":
            return (200, objects[name]) if name in objects else (404, "NoSuchKey")
        if self.command == "PUT":
            objects[name] = body
        else:
            objects.pop(name, None)
        return 200, ""


plain, secure = (ThreadingHTTPServer(("127.0.0.1", port), Services) for port in (80, 443))
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("cert.pem", "cert.key")
secure.socket = tls.wrap_socket(secure.socket, server_side=True)
threading.Thread(target=secure.serve_forever).start()
Path("requests").touch()
plain.serve_forever()

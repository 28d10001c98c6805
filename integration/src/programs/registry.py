"""A read-only image registry with one repository, whose content is a directory.

serve DIRECTORY                              listens on 127.0.0.1:5000
publish DIRECTORY VERSION ARCHITECTURE...    moves the tag `latest`, and prints its digest

An image consists of DIRECTORY/layer.tar and the variable VERSION. Several architectures make a
multi-platform image. While DIRECTORY/stalled exists, requests for manifests get no response.
If DIRECTORY/login exists, it is the required Authorization header. A refusal quotes the header.
"""

import gzip
import hashlib
import json
import os
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

DOCKER = "application/vnd.docker."
TLS_HANDSHAKE = b"\x16"


def digest(data):
    return "sha256:" + hashlib.sha256(data).hexdigest()


def store(folder, kind, data):
    Path(folder).mkdir(exist_ok=True)
    Path(folder, digest(data)).write_bytes(data)
    return {"mediaType": DOCKER + kind, "size": len(data), "digest": digest(data)}


def store_manifest(kind, **members):
    manifest = {"schemaVersion": 2, "mediaType": DOCKER + kind, **members}
    return store("manifests", kind, json.dumps(manifest).encode())


def publish(version, *architectures):
    archive = Path("layer.tar").read_bytes()
    layer = store("blobs", "image.rootfs.diff.tar.gzip", gzip.compress(archive, 0, mtime=0))
    images = []
    for architecture in architectures:
        platform = {"architecture": architecture, "os": "linux"}
        settings = {
            **platform,
            "config": {"Env": [f"VERSION={version}", f"ARCHITECTURE={architecture}"]},
            "rootfs": {"type": "layers", "diff_ids": [digest(archive)]},
        }
        if version.endswith("-with-volume"):
            settings["config"]["Volumes"] = {"/data": {}}
        config = store("blobs", "container.image.v1+json", json.dumps(settings).encode())
        image = store_manifest("distribution.manifest.v2+json", config=config, layers=[layer])
        images.append({**image, "platform": platform})
    top = images[0]
    if len(images) > 1:
        top = store_manifest("distribution.manifest.list.v2+json", manifests=images)
    Path("manifests/latest").write_bytes(Path("manifests", top["digest"]).read_bytes())
    print(top["digest"])


class Handler(BaseHTTPRequestHandler):
    def handle(self):
        # Docker tries TLS first, and falls back when it gets a plain response.
        if self.rfile.peek(1)[:1] == TLS_HANDSHAKE:
            self.wfile.write(b"HTTP/1.0 400 Bad Request\r\n\r\n")
        else:
            super().handle()

    def do_GET(self):
        folder, name = self.path.split("/")[-2:]
        while folder == "manifests" and Path("stalled").exists():
            time.sleep(0.1)
        status, kind, body = 200, "application/json", b"{}"
        login = self.headers["Authorization"]
        if Path("login").exists() and login != Path("login").read_text():
            error = {"code": "UNAUTHORIZED", "message": f"refused {login}"}
            status, body = 401, json.dumps({"errors": [error]}).encode()
        elif Path(folder, name).is_file():
            body = Path(folder, name).read_bytes()
            kind = json.loads(body)["mediaType"] if folder == "manifests" else kind
        elif self.path != "/v2/":
            error = {"code": "MANIFEST_UNKNOWN", "message": "manifest unknown"}
            status, body = 404, json.dumps({"errors": [error]}).encode()
        self.send_response(status)
        if status == 401:
            self.send_header("WWW-Authenticate", 'Basic realm="ovt"')
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", len(body))
        self.send_header("Docker-Content-Digest", digest(body))
        self.send_header("Docker-Distribution-Api-Version", "registry/2.0")
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET


def serve():
    server = ThreadingHTTPServer(("127.0.0.1", 5000), Handler)
    print("listening", flush=True)
    server.serve_forever()


os.chdir(sys.argv[2])
{"serve": serve, "publish": publish}[sys.argv[1]](*sys.argv[3:])

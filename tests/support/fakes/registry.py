"""A read-only image registry on loopback, which can hold back its layers."""

import contextlib
import hashlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.support.processes.podman import Podman


class Registry(ThreadingHTTPServer):
    def __init__(self, podman: Podman) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.podman = podman
        self.repository = f"127.0.0.1:{self.server_port}/engine"
        self.files: dict[str, bytes] = {"": b"{}"}
        self.sends_layers = threading.Event()
        self.sends_layers.set()

    def publish(self, tag: str, **env: str) -> None:
        """Point the tag to a new image, of which podman keeps no copy."""
        folder = self.podman.folder / "export"
        image_id = self.podman.import_image("localhost/export", **env)
        self.podman.run("push", "--format=v2s2", "--compress", "localhost/export", f"dir:{folder}")
        self.podman.run("rmi", image_id)
        for path in folder.iterdir():
            content = path.read_bytes()
            self.files[f"sha256:{hashlib.sha256(content).hexdigest()}"] = content
        self.files[tag] = (folder / "manifest.json").read_bytes()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        content = self.server.files.get(self.path.rpartition("/")[2])
        if content and content.startswith(b"\x1f\x8b"):
            self.server.sends_layers.wait(120)
        error = json.dumps({"errors": [{"code": "MANIFEST_UNKNOWN", "message": "manifest unknown"}]}).encode()
        self.send_response(200 if content else 404)
        self.send_header("Content-Type", "application/vnd.docker.distribution.manifest.v2+json")
        self.end_headers()
        self.wfile.write(content or error)

    def handle(self) -> None:
        if self.rfile.peek(1).startswith(b"G"):  # podman tries TLS first
            super().handle()

    def log_message(self, *arguments: object) -> None:
        pass


@contextlib.contextmanager
def local_registry(podman: Podman) -> Iterator[Registry]:
    with Registry(podman) as registry:
        with open(podman.env["CONTAINERS_REGISTRIES_CONF"], "a") as config:
            config.write(f'[[registry]]\nlocation = "{registry.repository}"\ninsecure = true\n')
        threading.Thread(target=registry.serve_forever, daemon=True).start()
        try:
            yield registry
        finally:
            registry.sends_layers.set()
            registry.shutdown()

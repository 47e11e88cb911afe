"""A mirror of etcd's releases on loopback. Its programs only print their version."""

import contextlib
import hashlib
import platform
import tarfile
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


def write_etcd(path: Path, version: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\necho 'etcd Version: {version}'\n")
    path.chmod(0o755)


@dataclass
class Mirror:
    folder: Path
    url: str

    def publish(self, version: str, programs: tuple[str, ...] = ("etcd", "etcdctl", "etcdutl")) -> Path:
        """Return the archive."""
        name = f"etcd-v{version}-linux-{'arm64' if platform.machine() == 'aarch64' else 'amd64'}"
        for program in programs:
            write_etcd(self.folder / name / program, version)
        archive = self.folder / f"v{version}" / f"{name}.tar.gz"
        archive.parent.mkdir()
        with tarfile.open(archive, "w:gz") as tar:
            tar.add(self.folder / name, name)
        digest = hashlib.sha256(archive.read_bytes()).hexdigest()
        sums = f"{'0' * 64}  etcd-v{version}-darwin-amd64.zip\n{digest}  {archive.name}\n"
        archive.with_name("SHA256SUMS").write_text(sums)
        return archive


@contextlib.contextmanager
def serve_mirror(folder: Path) -> Iterator[Mirror]:
    folder.mkdir()
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(folder))) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield Mirror(folder, f"http://127.0.0.1:{server.server_port}")
        finally:
            server.shutdown()

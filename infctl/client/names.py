"""Object names for shell completion, from etcd's JSON gateway or a local cache; grpc is too slow to import.

Invariant: a lookup takes at most `DEADLINE` seconds, reads no values except node status (for GPU names), raises only
OSError and InfctlError, and returns only valid names.
"""

from __future__ import annotations

import json
import os
import socket
import time
from binascii import a2b_base64, b2a_base64, crc32

from infctl.client.connect import find_cluster
from infctl.config.context import cache_home
from infctl.ports.tls import TlsFiles

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

DEADLINE = 0.25
FRESH = 5.0
STALE = 600.0
MOST = 1000
_MAX_BYTES = 1 << 20
_LETTERS = frozenset("abcdefghijklmnopqrstuvwxyz0123456789-.")
_PREFIXES = {
    "node": "nodes",
    "gpu": "nodes",
    "pool": "pools",
    "group": "groups",
    "endpoint": "endpoints",
    "stream": "streams",
    "gateway": "gateways",
}


def known_names(kind: str, endpoints: str = "", context: str = "", cluster: str = "") -> list[str]:
    """Return the sorted names of a kind, from the cache if etcd is too slow. Raises InfctlError."""
    if kind not in _PREFIXES:
        return []
    place = find_cluster(endpoints, context, cluster)
    until = time.monotonic() + DEADLINE
    where = f"{place.cluster}@{','.join(place.endpoints)}"
    path = os.path.join(cache_home(), "complete", f"{crc32(where.encode()):08x}.{kind}")
    cached, age = _cached(path, where)
    if age < FRESH:
        return cached
    for endpoint in place.endpoints:
        try:
            read = {"gpu": read_gpu_names, "gateway": read_gateway_names}.get(kind, read_names)
            found = read(endpoint, f"/infctl/v1/{place.cluster}/{_PREFIXES[kind]}/", until, place.tls)
        except (OSError, ValueError):
            continue
        _write_cache(path, where, found)
        return found
    return cached if age < STALE else []


def read_names(endpoint: str, prefix: str, until: float, tls: TlsFiles | None = None) -> list[str]:
    """Return the valid names directly under a prefix. Raises OSError, or ValueError for a bad response."""
    keys = [a2b_base64(kv["key"])[len(prefix) :].decode(errors="replace")
            for kv in _range(endpoint, prefix, until, tls, keys_only=True)]  # fmt: skip
    # a spec may name a node that does not exist
    return _legal(key.partition("/")[0] for key in keys if not key.endswith("/notification"))


def read_gpu_names(endpoint: str, prefix: str, until: float, tls: TlsFiles | None = None) -> list[str]:
    """Return the valid GPU names in node status records. Raises like `read_names`."""
    names = []
    for kv in _range(endpoint, prefix, until, tls, keys_only=False):
        if a2b_base64(kv["key"]).endswith(b"/status"):
            told = json.loads(a2b_base64(kv.get("value", "")))
            gpus = told.get("gpus") if isinstance(told, dict) else None
            names += [gpu["name"] for gpu in gpus or () if isinstance(gpu, dict) and isinstance(gpu.get("name"), str)]
    return _legal(names)


def read_gateway_names(endpoint: str, prefix: str, until: float, tls: TlsFiles | None = None) -> list[str]:
    """Return the names of gateways rather than of their workers, whose records may be too large to read in time."""
    names = []
    for name in read_names(endpoint, prefix, until, tls):
        gateway, _, number = name.rpartition("-w")
        names.append(gateway if gateway and number.isdigit() else name)
    return _legal(names)


def _range(endpoint: str, prefix: str, until: float, tls: TlsFiles | None, *, keys_only: bool) -> list[dict[str, str]]:
    start = prefix.encode()
    end = start[:-1] + bytes([start[-1] + 1])
    request = {"key": _base64(start), "range_end": _base64(end), "keys_only": keys_only, "limit": MOST}
    answer = json.loads(_post(endpoint, tls, "/v3/kv/range", json.dumps(request).encode(), until))
    found: list[dict[str, str]] = answer.get("kvs", [])
    return found


def _legal(names: Iterable[str]) -> list[str]:
    return sorted({name for name in names if name and _LETTERS.issuperset(name)})


def _post(endpoint: str, tls: TlsFiles | None, path: str, body: bytes, until: float) -> bytes:
    """Send one HTTP/1.0 request; the server closes the connection, so no framing is needed."""
    with _connect(endpoint, tls, until) as connection:
        connection.sendall(b"POST %s HTTP/1.0\r\nContent-Length: %d\r\n\r\n" % (path.encode(), len(body)) + body)
        answer = b""
        while len(answer) < _MAX_BYTES:
            connection.settimeout(_left(until))
            part = connection.recv(65536)
            if not part:
                break
            answer += part
    head, _, content = answer.partition(b"\r\n\r\n")
    if b" 200 " not in head.partition(b"\r\n")[0] + b" ":
        raise ValueError("response status is not 200")
    return content


def _connect(endpoint: str, tls: TlsFiles | None, until: float) -> socket.socket:
    if endpoint.startswith("unix:"):
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(_left(until))
        connection.connect(endpoint.removeprefix("unix:").removeprefix("//"))
        return connection
    scheme, separator, address = endpoint.rpartition("://")
    host, _, port = address.rstrip("/").rpartition(":")
    host = host.strip("[]")
    connection = socket.create_connection((host, int(port)), timeout=_left(until))
    if scheme == "https" or (not separator and tls is not None):
        return _encrypted(connection, tls or TlsFiles(), host, until)
    return connection


def _encrypted(connection: socket.socket, files: TlsFiles, host: str, until: float) -> socket.socket:
    import ssl

    try:
        context = ssl.create_default_context(cafile=str(files.ca) if files.ca else None)
        if files.cert and files.key:
            context.load_cert_chain(files.cert, files.key, password=_no_password)
        connection.settimeout(_left(until))
        return context.wrap_socket(connection, server_hostname=files.server_name or host)
    except BaseException:
        connection.close()
        raise


def _no_password() -> str:
    raise ValueError("completion cannot prompt for a password")


def _left(until: float) -> float:
    left = until - time.monotonic()
    if left <= 0:
        raise TimeoutError
    return left


def _base64(data: bytes) -> str:
    return b2a_base64(data, newline=False).decode()


def _cached(path: str, where: str) -> tuple[list[str], float]:
    """Return the cached names and their age in seconds (`STALE` if there are none)."""
    try:
        age = time.time() - os.stat(path).st_mtime
        with open(path, encoding="utf-8") as file:
            first, *names = file.read().splitlines()
    except (OSError, ValueError):
        return [], STALE
    return (names, age if age >= 0 else STALE) if first == where else ([], STALE)


def _write_cache(path: str, where: str, names: list[str]) -> None:
    """Write the cache. Best effort: a full disk must not break completion."""
    fresh = f"{path}.{os.getpid()}"
    try:
        os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
        with open(fresh, "w", encoding="utf-8") as file:
            file.write("\n".join([where, *names]))
        os.replace(fresh, path)
    except OSError:
        return

"""Object names for shell completion, from etcd's JSON gateway or a local cache; grpc is too slow to import.

Invariant: a lookup takes at most `LOOKUP_TIMEOUT_S` seconds, reads no values except node status (for GPU names),
raises only OSError and InfctlError, and returns only valid names.
"""

import json
import os
import socket
import time
from binascii import a2b_base64, b2a_base64, crc32
lazy import ssl
lazy from collections.abc import Iterable

from infctl.client.connect import find_cluster
from infctl.config.context import cache_home
from infctl.ports.tls import TlsFiles

LOOKUP_TIMEOUT_S = 0.25
CACHE_FRESH_S = 5.0
CACHE_STALE_S = 600.0
MAX_KEYS = 1000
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
    "verdict": "tools/crashes",
}


def known_names(kind: str, endpoints: str = "", context: str = "", cluster: str = "") -> list[str]:
    """Return the sorted names of a kind, from the cache if etcd is too slow. Raises InfctlError."""
    if kind not in _PREFIXES:
        return []
    cluster_target = find_cluster(endpoints, context, cluster)
    deadline = time.monotonic() + LOOKUP_TIMEOUT_S
    cache_key = f"{cluster_target.cluster}@{','.join(cluster_target.endpoints)}"
    path = os.path.join(cache_home(), "complete", f"{crc32(cache_key.encode()):08x}.{kind}")
    cached, age = _read_cache(path, cache_key)
    if age < CACHE_FRESH_S:
        return cached
    for endpoint in cluster_target.endpoints:
        try:
            readers = {"gpu": read_gpu_names, "gateway": read_gateway_names, "verdict": read_verdict_names}
            read = readers.get(kind, read_names)
            names = read(
                endpoint, f"/infctl/v1/{cluster_target.cluster}/{_PREFIXES[kind]}/", deadline, cluster_target.tls
            )
        except OSError, ValueError:
            continue
        _write_cache(path, cache_key, names)
        return names
    return cached if age < CACHE_STALE_S else []


def read_names(endpoint: str, prefix: str, deadline: float, tls: TlsFiles | None = None) -> list[str]:
    """Return the valid names directly under a prefix. Raises OSError, or ValueError for a bad response."""
    keys = [a2b_base64(kv["key"])[len(prefix) :].decode(errors="replace")
            for kv in _range(endpoint, prefix, deadline, tls, keys_only=True)]  # fmt: skip
    # a spec may name a node that does not exist
    return _valid_names(key.partition("/")[0] for key in keys if not key.endswith("/notification"))


def read_verdict_names(endpoint: str, prefix: str, deadline: float, tls: TlsFiles | None = None) -> list[str]:
    """Return the load limits and the refused requests, without the many suspects. Raises like `read_names`."""
    kvs = _range(endpoint, prefix, deadline, tls, keys_only=False)
    keys = (a2b_base64(kv["key"]) for kv in kvs if b'"is_refused":false' not in a2b_base64(kv.get("value", "")))
    return _valid_names(key.decode(errors="replace").rpartition("/")[2] for key in keys)


def read_gpu_names(endpoint: str, prefix: str, deadline: float, tls: TlsFiles | None = None) -> list[str]:
    """Return the valid GPU names in node status records. Raises like `read_names`."""
    names = []
    for kv in _range(endpoint, prefix, deadline, tls, keys_only=False):
        if a2b_base64(kv["key"]).endswith(b"/status"):
            status = json.loads(a2b_base64(kv.get("value", "")))
            gpus = status.get("gpus") if isinstance(status, dict) else None
            names += [gpu["name"] for gpu in gpus or () if isinstance(gpu, dict) and isinstance(gpu.get("name"), str)]
    return _valid_names(names)


def read_gateway_names(endpoint: str, prefix: str, deadline: float, tls: TlsFiles | None = None) -> list[str]:
    """Return the names of gateways rather than of their workers, whose records may be too large to read in time."""
    names = []
    for name in read_names(endpoint, prefix, deadline, tls):
        gateway, _, number = name.rpartition("-w")
        names.append(gateway if gateway and number.isdigit() else name)
    return _valid_names(names)


def _range(
    endpoint: str, prefix: str, deadline: float, tls: TlsFiles | None, *, keys_only: bool
) -> list[dict[str, str]]:
    start = prefix.encode()
    end = start[:-1] + bytes([start[-1] + 1])
    request = {"key": _base64(start), "range_end": _base64(end), "keys_only": keys_only, "limit": MAX_KEYS}
    response = json.loads(_post(endpoint, tls, "/v3/kv/range", json.dumps(request).encode(), deadline))
    kvs: list[dict[str, str]] = response.get("kvs", [])
    return kvs


def _valid_names(names: Iterable[str]) -> list[str]:
    return sorted({name for name in names if name and _LETTERS.issuperset(name)})


def _post(endpoint: str, tls: TlsFiles | None, path: str, body: bytes, deadline: float) -> bytes:
    """Send one HTTP/1.0 request; the server closes the connection, so no framing is needed."""
    with _connect(endpoint, tls, deadline) as connection:
        connection.sendall(b"POST %s HTTP/1.0\r\nContent-Length: %d\r\n\r\n" % (path.encode(), len(body)) + body)
        response = b""
        while len(response) < _MAX_BYTES:
            connection.settimeout(_seconds_left(deadline))
            part = connection.recv(65536)
            if not part:
                break
            response += part
    head, _, content = response.partition(b"\r\n\r\n")
    if b" 200 " not in head.partition(b"\r\n")[0] + b" ":
        raise ValueError("response status is not 200")
    return content


def _connect(endpoint: str, tls: TlsFiles | None, deadline: float) -> socket.socket:
    if endpoint.startswith("unix:"):
        connection = socket.socket(socket.AF_UNIX)
        connection.settimeout(_seconds_left(deadline))
        connection.connect(endpoint.removeprefix("unix:").removeprefix("//"))
        return connection
    scheme, separator, address = endpoint.rpartition("://")
    host, _, port = address.rstrip("/").rpartition(":")
    host = host.strip("[]")
    connection = socket.create_connection((host, int(port)), timeout=_seconds_left(deadline))
    if scheme == "https" or (not separator and tls is not None):
        return _start_tls(connection, tls or TlsFiles(), host, deadline)
    return connection


def _start_tls(connection: socket.socket, files: TlsFiles, host: str, deadline: float) -> socket.socket:
    try:
        context = ssl.create_default_context(cafile=str(files.ca) if files.ca else None)
        if files.cert and files.key:
            context.load_cert_chain(files.cert, files.key, password=_no_password)
        connection.settimeout(_seconds_left(deadline))
        return context.wrap_socket(connection, server_hostname=files.server_name or host)
    except BaseException:
        connection.close()
        raise


def _no_password() -> str:
    raise ValueError("completion cannot prompt for a password")


def _seconds_left(deadline: float) -> float:
    seconds = deadline - time.monotonic()
    if seconds <= 0:
        raise TimeoutError
    return seconds


def _base64(data: bytes) -> str:
    return b2a_base64(data, newline=False).decode()


def _read_cache(path: str, cache_key: str) -> tuple[list[str], float]:
    """Return the cached names and their age in seconds (`CACHE_STALE_S` if there are none)."""
    try:
        age = time.time() - os.stat(path).st_mtime
        with open(path, encoding="utf-8") as file:
            stored_key, *names = file.read().splitlines()
    except OSError, ValueError:
        return [], CACHE_STALE_S
    if stored_key != cache_key:
        return [], CACHE_STALE_S
    return names, age if age >= 0 else CACHE_STALE_S


def _write_cache(path: str, cache_key: str, names: list[str]) -> None:
    """Write the cache. Best effort: a full disk must not break completion."""
    temporary = f"{path}.{os.getpid()}"
    try:
        os.makedirs(os.path.dirname(path), mode=0o700, exist_ok=True)
        with open(temporary, "w", encoding="utf-8") as file:
            file.write("\n".join([cache_key, *names]))
        os.replace(temporary, path)
    except OSError:
        return

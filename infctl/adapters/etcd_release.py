"""Unpacks an upstream release of etcd into the user's cache.

Invariant: nothing from an archive is written or run before it has matched the release's SHA256SUMS.
"""

import hashlib
import io
import logging
import platform
import queue
import ssl
import tarfile
import tempfile
import threading
from collections.abc import Mapping
from pathlib import Path

lazy import httpx

from infctl.adapters.etcd_package import DownloadFailed, find_writable_cache, move_into_cache

_log = logging.getLogger(__name__)

Version = tuple[int, int, int]

RELEASE: Version = (3, 5, 36)  # the tests run on 3.5, and upstream still supports it
PROGRAM_NAMES = ("etcdctl", "etcdutl", "etcd")
_RELEASES = ((3, 4, 45), RELEASE, (3, 6, 17), (3, 7, 4))  # the others are for clusters that run their minor version
_MIRROR = "INFCTL_ETCD_MIRROR"
_UPSTREAM = "https://github.com/etcd-io/etcd/releases/download"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
_SUMS_SECONDS = 5.0  # for under a kilobyte; a host behind a firewall waits this long for the fallback
_ARCHIVE_SECONDS = 300.0  # for about 20 MB at 0.5 Mbit/s
_SILENCE_SECONDS = 20.0  # a connection that is silent for longer is dead, not slow
_MAX_BYTES = 200 << 20  # ten times an archive


def format_version(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))


def choose_release(version: Version) -> Version:
    """Return the latest release of this minor version that we know of."""
    return max([version, *(release for release in _RELEASES if release[:2] == version[:2])])


def download_release(version: Version, env: Mapping[str, str]) -> Path | None:
    """Return etcd's path in the cache. If the release cannot be had, log why and return None."""
    mirror = env.get(_MIRROR) or _UPSTREAM
    if mirror == "off":
        return None
    text = format_version(version)
    url = f"{mirror.rstrip('/')}/v{text}"
    name = f"etcd-v{text}-linux-{_ARCHITECTURES.get(platform.machine(), platform.machine())}"
    try:
        cache = find_writable_cache(env)
        sums = _fetch(url, "SHA256SUMS", _SUMS_SECONDS).decode(errors="replace")
        digests = [line.split()[0] for line in sums.splitlines() if line.strip().endswith(f"{name}.tar.gz")]
        if not digests:
            raise DownloadFailed(f"SHA256SUMS does not list {name}.tar.gz")
        _log.warning("downloading etcd %s into %s (once, about 20 MB)", text, cache)
        archive = _fetch(url, f"{name}.tar.gz", _ARCHIVE_SECONDS)
        if hashlib.sha256(archive).hexdigest() != digests[0]:
            raise DownloadFailed(f"{name}.tar.gz does not match SHA256SUMS")
        with tempfile.TemporaryDirectory(prefix=".etcd-", dir=cache) as temporary:
            _extract(archive, name, Path(temporary) / "root/usr/bin")
            return move_into_cache(Path(temporary), cache / f"etcd-{text}", env)
    except (DownloadFailed, OSError, tarfile.TarError) as error:
        _log.warning("cannot download etcd %s: %s; %s can name a mirror", text, error, _MIRROR)
        return None


def _extract(archive: bytes, top_folder: str, target: Path) -> None:
    """Write only the programs, so that no path in the archive decides where a file goes."""
    target.mkdir(parents=True)
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        files = {member.name: member for member in tar if member.isfile()}
        for name in PROGRAM_NAMES:
            member = files.get(f"{top_folder}/{name}")
            if content := member and tar.extractfile(member):
                (target / name).write_bytes(content.read())
                (target / name).chmod(0o755)
            elif name != "etcdutl":  # which 3.4 lacks
                raise DownloadFailed(f"the archive has no {name}")


def _fetch(url: str, name: str, seconds: float) -> bytes:
    """Use a thread, because no socket timeout covers a name's lookup. Errors omit the URL: it may hold a password."""
    results: queue.SimpleQueue[bytes | str] = queue.SimpleQueue()
    context = ssl.create_default_context()  # the system's store has the company's CA

    def get() -> bytes | str:
        body = bytearray()
        timeout = min(seconds, _SILENCE_SECONDS)
        try:
            with httpx.stream("GET", f"{url}/{name}", follow_redirects=True, verify=context, timeout=timeout) as reply:
                if not reply.is_success:
                    return f"HTTP status {reply.status_code}"
                for chunk in reply.iter_bytes():
                    body += chunk
                    if len(body) > _MAX_BYTES:
                        return "it is too large"
        except httpx.HTTPError as error:
            return str(error) or type(error).__name__
        except httpx.InvalidURL, ValueError, ImportError:  # the last is for a SOCKS proxy
            return "the URL of the mirror or proxy cannot be used"
        return bytes(body)

    threading.Thread(target=lambda: results.put(get()), daemon=True).start()
    try:
        result = results.get(timeout=seconds)
    except queue.Empty:
        result = "timed out"
    if isinstance(result, str):
        raise DownloadFailed(f"{name}: {result}")
    return result

"""Unpacks the distribution's etcd package into the user's cache. Nothing is installed, and no root is needed.

apt downloads and verifies the package, from the machine's own sources but with private package lists.
`python -m infctl.adapters.etcd_package [SUITE]` does the same by hand; it needs only the standard library.
"""

import contextlib
import logging
import os
import platform
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from infctl.domain.errors import NotFound

_log = logging.getLogger(__name__)

OLDEST = (3, 4)
_STEP_TIMEOUT_S = 300.0
# the etcd of these releases is too old or has known bugs, and that of the next release runs on them
_NEXT_RELEASE = {"bookworm": "trixie", "jammy": "noble"}
_HINT = (
    "install etcd 3.4 or later (apt-get install etcd-server, dnf install etcd, or conda install -c conda-forge etcd), "
    "then put it on PATH or set INFCTL_ETCD to the program"
)


class DownloadFailed(Exception):
    """One source cannot supply etcd; another one may."""


def cached_etcds(env: Mapping[str, str]) -> list[Path]:
    """Return the programs that were unpacked before, the latest first."""
    programs = [
        path for cache in _list_caches(env) if _has_trusted_owner(cache) for path in cache.glob("etcd-*/usr/bin/etcd")
    ]
    return sorted(programs, key=lambda path: [int(n) for n in re.findall(r"\d+", path.parents[2].name)], reverse=True)


def unpack_etcd(env: Mapping[str, str], suite: str = "", *, minor: tuple[int, ...] = ()) -> Path:
    """Download etcd and etcdctl into the cache and return etcd's path. `minor` accepts no other. Raises NotFound."""
    own_release = _read_own_release()
    suites = [suite] if suite else [*filter(None, [_NEXT_RELEASE.get(own_release)]), own_release]
    try:
        sources = _find_source_files(own_release, env)
        cache = find_writable_cache(env)
        _log.warning("downloading the distribution's etcd into %s (once, about 20 MB)", cache)
        for candidate in suites[:-1]:
            with contextlib.suppress(DownloadFailed):
                return _unpack(sources, own_release, candidate, minor, cache, env)
        return _unpack(sources, own_release, suites[-1], minor, cache, env)
    except (DownloadFailed, OSError) as error:
        what = f"etcd {minor[0]}.{minor[1]}" if minor else "etcd"
        message = f"no {what} was found, and the distribution's package cannot be unpacked: {error}"
        hint = f"the cluster runs {what}: install that, and put it on PATH or set INFCTL_ETCD" if minor else _HINT
        raise NotFound(message, reason="EtcdNotFound", hint=hint) from None


def _unpack(
    sources: set[Path], own_release: str, suite: str, minor: tuple[int, ...], cache: Path, env: Mapping[str, str]
) -> Path:
    """Unpack one suite's packages."""
    with tempfile.TemporaryDirectory(prefix=".etcd-", dir=cache) as temporary:
        work = Path(temporary)
        for folder in ("sources", "lists/partial", "cache/archives/partial"):
            (work / folder).mkdir(parents=True)
        for number, file in enumerate(sorted(sources)):
            text = re.sub(rf"(?<=\s){re.escape(own_release)}\b".encode(), suite.encode(), file.read_bytes())
            (work / "sources" / f"{number}{file.suffix}").write_bytes(text)
        # the machine's hooks would update its own databases, which takes root
        (work / "apt.conf").write_text(
            "".join(f"#clear APT::Update::{hook};\n" for hook in ("Pre-Invoke", "Post-Invoke", "Post-Invoke-Success"))
        )
        apt = ["apt-get", "-qq", "-c", str(work / "apt.conf")]
        for option in (
            "Dir::Etc::sourcelist=/dev/null",
            f"Dir::Etc::sourceparts={work}/sources",
            f"Dir::State::lists={work}/lists",
            f"Dir::Cache={work}/cache",
            "Dir::Cache::pkgcache=pkgcache.bin",
            "Acquire::Languages=none",
            "APT::Sandbox::User=root",  # apt's own user cannot enter the folder
        ):
            apt += ["-o", option]
        # one failing source does not matter if another one has the package
        update = _run([*apt, "update"], env, check=False)
        try:
            _run([*apt, "download", "etcd-server", "etcd-client"], env, cwd=work)
        except DownloadFailed as error:
            raise DownloadFailed(f"{error} {update.stderr.strip()[:300]}".strip()) from None
        for package in work.glob("*.deb"):
            _run(["dpkg-deb", "--extract", str(package), str(work / "root")], env)
        banner = _run([str(work / "root/usr/bin/etcd"), "--version"], env).stdout
        match = re.match(r"etcd Version: (\d+)\.(\d+)", banner)
        offered = (int(match[1]), int(match[2])) if match else (0, 0)
        if offered < OLDEST or minor not in ((), offered):
            raise DownloadFailed(f"{suite} has only {banner.splitlines()[0] if banner else 'an unknown version'}")
        return move_into_cache(work, cache / f"etcd-{offered[0]}.{offered[1]}", env)


def move_into_cache(work: Path, target: Path, env: Mapping[str, str]) -> Path:
    """Rename `work/root`, so that nobody sees half of it, and return etcd's path. Raises DownloadFailed or OSError."""
    _run([str(work / "root/usr/bin/etcd"), "--version"], env)
    program = target / "usr/bin/etcd"
    if target.exists() and not _can_run(program, env):
        target.rename(work / "damaged")
    try:
        (work / "root").rename(target)
    except OSError:
        if not program.exists():  # otherwise another process was quicker
            raise
    return program


def _find_source_files(own_release: str, env: Mapping[str, str]) -> set[Path]:
    """Return the files of apt's sources that name this release, or all of them if none does."""
    listing = _run(["apt-get", "indextargets", "--no-release-info", "--format", "$(RELEASE) $(SOURCESENTRY)"], env)
    entries = re.findall(r"^(\S*) (.+):\d+$", listing.stdout, re.MULTILINE)
    return {Path(file) for release, file in entries if release == own_release} or {Path(file) for _, file in entries}


def _read_own_release() -> str:
    try:
        release = platform.freedesktop_os_release()
    except OSError:
        return ""
    return release.get("UBUNTU_CODENAME") or release.get("VERSION_CODENAME", "")


def _list_caches(env: Mapping[str, str]) -> list[Path]:
    """Return the user's cache, and a substitute for users without a writable home."""
    homes = [env.get("XDG_CACHE_HOME", ""), os.path.join(env.get("HOME", os.path.expanduser("~")), ".cache")]
    user_caches = [Path(home) / "infctl" for home in homes if os.path.isabs(home)]
    return [*user_caches[:1], Path(env.get("TMPDIR") or "/tmp") / f"infctl-cache-{os.geteuid()}"]


def _has_trusted_owner(cache: Path) -> bool:
    """Check the owner, because anybody can plant a program in a temporary folder."""
    try:
        return cache.lstat().st_uid in (os.geteuid(), 0)
    except OSError:
        return False


def find_writable_cache(env: Mapping[str, str]) -> Path:
    for cache in _list_caches(env):
        with contextlib.suppress(OSError):
            cache.mkdir(mode=0o755, parents=True, exist_ok=True)
        if _has_trusted_owner(cache) and os.access(cache, os.W_OK):
            return cache
    raise DownloadFailed("no cache folder is writable; set XDG_CACHE_HOME")


def _can_run(program: Path, env: Mapping[str, str]) -> bool:
    try:
        return bool(_run([str(program), "--version"], env).stdout)
    except DownloadFailed:
        return False


def _run(
    argv: list[str], env: Mapping[str, str], *, cwd: Path | None = None, check: bool = True
) -> subprocess.CompletedProcess[str]:
    name = Path(argv[0]).name
    try:
        process = subprocess.run(
            argv,
            env=env,
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=_STEP_TIMEOUT_S,
        )
    except OSError as error:
        raise DownloadFailed(f"{name}: {error.strerror}") from None
    except subprocess.TimeoutExpired:
        raise DownloadFailed(f"{name} did not finish within {_STEP_TIMEOUT_S:g} s") from None
    if process.returncode == -signal.SIGINT:  # Ctrl-C reaches it too: try no other suite
        raise InterruptedError(f"{name} was interrupted")
    if check and process.returncode:
        raise DownloadFailed(f"{name}: {process.stderr.strip()[-300:]}")
    return process


if __name__ == "__main__":
    try:
        sys.stdout.write(f"{unpack_etcd(os.environ, *sys.argv[1:2])}\n")
    except NotFound as failure:
        sys.exit(failure.message)

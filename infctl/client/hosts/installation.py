"""Finds or makes an installation that the services may run: root's own, and readable by their users.

An installation in a home is copied into a virtual environment under /opt/infctl, without a download. Invariants: a copy
stays unchanged until the host is purged, because running gateways and engines import from it; it counts only once it
has its mark.
"""

import asyncio
import hashlib
import importlib.metadata
import importlib.util
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from packaging.requirements import Requirement

from infctl import __version__
from infctl.client.hosts import units
from infctl.domain.errors import ConfigError

COPIES = Path("/opt/infctl")
COMMAND = Path("/usr/local/bin/infctl")
_MARK = ".complete"
_PYTHON = f"python{sys.version_info.major}.{sys.version_info.minor}"
_PACKAGES = ("infctl", "infctl_daemon", "infctl_engine")
_SCRIPT = "#!{python}\nimport sys\nfrom {module} import {function}\nsys.exit({function}())\n"


def is_shared(path: Path) -> bool:
    """Check that only root has a say in it, and that a service with another user and a private /tmp can read it."""
    for part in {path, *path.parents, path.resolve(), *path.resolve().parents}:
        status = part.stat()
        needed_bit = 0o001 if part.is_dir() else 0o004
        if status.st_uid or status.st_mode & 0o002 or not status.st_mode & needed_bit:
            return False
    return True


def _find_package(name: str) -> Path:
    spec = importlib.util.find_spec(name)
    if spec is None or spec.origin is None:
        raise ConfigError(f"this installation lacks {name}", hint="reinstall infctl")
    return Path(spec.origin).parent


def needs_copy(*, force: bool) -> bool:
    paths = [Path(sys.executable), Path(sys.base_prefix), *(_find_package(name) / "__init__.py" for name in _PACKAGES)]
    return not force and not all(map(is_shared, paths))


def is_complete(folder: Path) -> bool:
    return (folder / _MARK).exists()


async def provide(on_progress: Callable[[str], None], *, force: bool) -> Path:
    """Return the interpreter for the services. With `force` it is this one. Raises InfctlError or OSError."""
    if not needs_copy(force=force):
        return Path(sys.executable)
    files = await asyncio.to_thread(_list_files)
    folder = COPIES / f"{__version__}-{await asyncio.to_thread(_digest, files)}"
    python = folder / "bin/python"
    if not is_complete(folder):
        on_progress(f"copying this installation to {folder}, where the services can read it")
        shutil.rmtree(folder, ignore_errors=True)
        await units.run(await asyncio.to_thread(_provide_base, folder), "-I", "-m", "venv", "--without-pip", folder)
        packages = folder / "lib" / _PYTHON / "site-packages"
        await asyncio.to_thread(_copy, files | _list_bytecode(files), packages)
        _write_scripts(python)
        await units.run(python, "-I", "-m", "compileall", "-qj0", packages, check=False)  # the services cannot write
        await units.run(python, "-I", "-c", "import infctl_daemon.gateway.app", user="nobody")
        await asyncio.to_thread(os.sync)
        (folder / _MARK).touch()
    return python


def _provide_base(folder: Path) -> Path:
    """Return a Python of this version outside any home. One that uv has downloaded runs wherever it is copied."""
    own = Path(sys.base_prefix)
    for prefix in (own, Path("/usr"), Path("/usr/local")):
        if (python := prefix / "bin" / _PYTHON).exists() and is_shared(python):
            return python
    if own.resolve() in (Path("/usr"), Path("/usr/local")):
        raise ConfigError(
            f"a user other than root can change {own}/bin/{_PYTHON}", hint="fix its owner, or add --force"
        )
    files = {path.relative_to(own): path for path in _walk(own) if "site-packages" not in path.parts}
    _copy(files, folder / "python")
    return folder / "python/bin" / _PYTHON


def _list_files() -> dict[Path, Path]:
    """Return those of infctl and its dependencies, by their paths in site-packages."""
    files = {}
    for distribution in _list_distributions():
        for file in distribution.files or ():
            # Scripts are written again, and a .pth file would lead back into the home.
            if ".." not in file.parts and file.suffix not in (".pyc", ".pth") and Path(file.locate()).is_file():
                files[Path(file)] = Path(file.locate())
    folders = {Path(name): _find_package(name) for name in _PACKAGES}  # an editable installation does not list these
    if (templates := _find_package("infctl_daemon").with_name("systemd")).joinpath("gateway.yaml").exists():
        folders[Path("infctl_daemon/systemd")] = templates
    for name, folder in folders.items():
        files |= {name / path.relative_to(folder): path for path in _walk(folder)}
    return files


def _list_bytecode(files: dict[Path, Path]) -> dict[Path, Path]:
    """Return what is already compiled of these files. `compileall` keeps it if it is up to date."""
    bytecode = {_locate_bytecode(name): _locate_bytecode(path) for name, path in files.items() if name.suffix == ".py"}
    return {name: path for name, path in bytecode.items() if path.is_file()}


def _locate_bytecode(source: Path) -> Path:
    """Unlike importlib, this ignores the user's PYTHONPYCACHEPREFIX, which the services do not have."""
    return source.parent / "__pycache__" / f"{source.stem}.{sys.implementation.cache_tag}.pyc"


def _list_distributions() -> list[importlib.metadata.Distribution]:
    found = {}
    waiting = [Requirement("infctl[otel,etcd]")]
    while waiting:
        wanted = waiting.pop()
        try:
            distribution = importlib.metadata.distribution(wanted.name)
        except importlib.metadata.PackageNotFoundError:  # an extra that was not chosen
            continue
        for extra in ("", *wanted.extras):
            if (distribution.name, extra) not in found:
                found[distribution.name, extra] = distribution
                requirements = map(Requirement, distribution.requires or ())
                waiting += [need for need in requirements if not need.marker or need.marker.evaluate({"extra": extra})]
    return [distribution for (_, extra), distribution in found.items() if not extra]


def _walk(folder: Path) -> Iterator[Path]:
    return (path for path in folder.rglob("*") if path.is_file() and "__pycache__" not in path.parts)


def _digest(files: dict[Path, Path]) -> str:
    digest = hashlib.sha256(sys.version.encode())
    for name, path in sorted(files.items()):
        digest.update(os.fsencode(name) + path.read_bytes())
    return digest.hexdigest()[:8]


def _copy(files: dict[Path, Path], folder: Path) -> None:
    """The user's umask may have hidden the originals."""
    for name, path in files.items():
        copy = folder / name
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)
        status = path.stat()
        copy.chmod(0o755 if status.st_mode & 0o100 else 0o644)
        os.utime(copy, ns=(status.st_atime_ns, status.st_mtime_ns))  # bytecode records the time of its source


def _write_scripts(python: Path) -> None:
    for entry in importlib.metadata.distribution("infctl").entry_points.select(group="console_scripts"):
        script = python.with_name(entry.name)
        script.write_text(_SCRIPT.format(python=python, module=entry.module, function=entry.attr))
        script.chmod(0o755)


def link_command(python: Path) -> None:
    """Put `infctl` on sudo's path, which has no folder under /opt. A file or link to another place stays."""
    is_ours = COMMAND.is_symlink() and COMMAND.readlink().is_relative_to(COPIES)
    if python.is_relative_to(COPIES) and (is_ours or not os.path.lexists(COMMAND)):
        COMMAND.parent.mkdir(parents=True, exist_ok=True)
        COMMAND.unlink(missing_ok=True)
        COMMAND.symlink_to(python.with_name("infctl"))

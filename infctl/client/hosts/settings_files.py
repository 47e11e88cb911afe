"""Gives this host the cluster's settings (ADR 41), and reports what it has.

Invariants: a daemon gets only settings that its own user has validated; if it does not start with them, it gets the old
ones back; gateway.yaml and node.yaml are never changed.
"""

import contextlib
import json
import shutil
import time
from pathlib import Path
from typing import Any

from infctl.client.hosts import units
from infctl.client.hosts.settings_edit import HOST_KEYS, format_value
from infctl.client.hosts.state import FOLDER, HostState
from infctl.config.daemons.gateway import GatewayConfig
from infctl.config.daemons.load import load_config
from infctl.config.daemons.overlay import flatten, nest, overlay_of, read_documents
from infctl.config.replace_file import replace_file
from infctl.config.validation.yaml_source import Document, dotted, parse, read_file
from infctl.domain.errors import ConfigError, InfctlError
from infctl.store.keys import Keys
from infctl.store.records.settings import GATEWAY, NODE, DaemonSettings, Settings
lazy from infctl.adapters.valkey.store import ValkeyStore

FILES = FOLDER / "settings"
_UNITS = {GATEWAY: units.GATEWAY, NODE: units.NODED}
_HEADER = "# The cluster's settings {id}. infctl-cluster overwrites this file: use infctl cluster config.\n"
_KEEP_OLD_SECONDS = 3600.0  # a replaced gateway reads its files while its streams finish, by default for 15 minutes
_VALKEY_SECONDS = 10.0  # for a connection, with TLS and a Sentinel
_MAX_REPORTED_LENGTH = 120  # of a value, so that the whole report fits a worker's request


def list_daemons(state: HostState) -> list[str]:
    return [GATEWAY, NODE] if state.is_control else [NODE]


def _path_of(daemon: str) -> Path:
    return FOLDER / f"{daemon}.yaml"


def _folder_of(daemon: str, settings: DaemonSettings) -> Path:
    return FILES / f"{daemon}-{settings.id}"


def _pending_mark(daemon: str) -> Path:
    """It exists while the running daemon may not have what the overlay says."""
    return FILES / f"{daemon}.pending"


def _render(daemon: str, settings: DaemonSettings) -> str:
    values = settings.values | {key: str(_folder_of(daemon, settings) / key) for key in settings.files}
    data = nest({tuple(key.split(".")): value for key, value in values.items()})
    return _HEADER.format(id=settings.id) + json.dumps(data, indent=1) + "\n"


def _read_overlay(daemon: str) -> str:
    overlay = overlay_of(_path_of(daemon))
    return overlay.read_text(errors="replace") if overlay.exists() else _render(daemon, DaemonSettings())


def _write(daemon: str, path: Path, text: str) -> None:
    replace_file(path, text, mode=0o600)
    if daemon == GATEWAY:
        shutil.chown(path, units.GATEWAY)


def list_outdated(state: HostState, settings: Settings) -> list[str]:
    return [
        daemon
        for daemon in list_daemons(state)
        if _read_overlay(daemon) != _render(daemon, settings.of(daemon)) or _pending_mark(daemon).exists()
    ]


async def apply(state: HostState, settings: Settings, *, is_new: bool = False, python: Path = units.OWN_PYTHON) -> None:
    """Restart the running daemons whose settings change. Raises InfctlError or OSError.

    `is_new`: the cluster has not accepted them yet, so a request store that does not answer is held against them.
    """
    outdated = list_outdated(state, settings)
    for daemon in outdated:
        candidate = _write_candidate(daemon, settings.of(daemon))
        await units.check_config(_UNITS[daemon], candidate, python)
        if is_new and daemon == GATEWAY:
            await _check_request_store(state, candidate)
    for daemon in outdated:
        old_text = _read_overlay(daemon)
        try:
            await _activate(daemon, _render(daemon, settings.of(daemon)), python)
        except InfctlError:
            with contextlib.suppress(InfctlError):  # the mark stays, so it is tried again
                await _activate(daemon, old_text, python)
            raise


def _write_candidate(daemon: str, settings: DaemonSettings) -> Path:
    """Return a path at which the host's own file has these settings as its overlay."""
    folder = _folder_of(daemon, settings)
    for parent in (FILES, folder):
        parent.mkdir(exist_ok=True)
        parent.chmod(0o755)
    for key, text in settings.files.items():
        _write(daemon, folder / key, text)
    candidate = folder / _path_of(daemon).name
    candidate.unlink(missing_ok=True)
    candidate.symlink_to(_path_of(daemon))
    _write(daemon, overlay_of(candidate), _render(daemon, settings))
    return candidate


async def _check_request_store(state: HostState, candidate: Path) -> None:
    """A gateway starts even if it cannot use the store."""
    if target := load_config(GatewayConfig, candidate).request_store.load():
        store = ValkeyStore(*target, Keys(state.cluster.name).root)
        try:
            await store.list_primaries(timeout=_VALKEY_SECONDS)
        finally:
            await store.close()


async def _activate(daemon: str, text: str, python: Path) -> None:
    _pending_mark(daemon).touch()
    _write(daemon, overlay_of(_path_of(daemon)), text)
    if daemon == NODE:
        await units.update_node_unit(python)
    await units.restart(_UNITS[daemon])
    _pending_mark(daemon).unlink()


def prune(state: HostState, settings: Settings) -> None:
    """Delete the files of earlier and of rejected settings. The host must have these."""
    for daemon in list_daemons(state):
        overlay = overlay_of(_path_of(daemon))
        if not overlay.exists() or time.time() - overlay.stat().st_mtime > _KEEP_OLD_SECONDS:
            for folder in set(FILES.glob(f"{daemon}-*")) - {_folder_of(daemon, settings.of(daemon))}:
                shutil.rmtree(folder)


def read_values(state: HostState) -> tuple[dict[str, str], list[str]]:
    """Return the values that hosts should have in common, and the keys that an operator has edited in vain."""
    values = {}
    overridden = []
    for daemon in list_daemons(state):
        path = _path_of(daemon)
        try:
            effective = _list_common(daemon, read_documents(path))
            own = _list_common(daemon, parse(read_file(path), str(path)))
        except ConfigError:
            values[daemon] = "not valid YAML"
            continue
        initial = _list_common(daemon, parse(units.render_configuration(state)[path.name], path.name))
        values |= {key: format_value(key, value)[:_MAX_REPORTED_LENGTH] for key, value in effective.items()}
        overridden += [key for key, value in own.items() if value not in (effective.get(key, value), initial.get(key))]
    return values, overridden


def _list_common(daemon: str, documents: list[Document]) -> dict[str, Any]:
    data = documents[0].data if documents and isinstance(documents[0].data, dict) else {}
    return {f"{daemon}.{dotted(path)}": value for path, value in flatten(data) if path[0] not in HOST_KEYS[daemon]}

"""Installs and starts a host's agent and daemons, after a join or a restore."""

from collections.abc import Callable
from pathlib import Path

from infctl.client.hosts import installation, settings_files, units
from infctl.client.hosts.state import HostState
from infctl.store.records.settings import Settings


async def install(
    state: HostState, settings: Settings | None, on_progress: Callable[[str], None], *, force: bool
) -> Path:
    """Return their interpreter. They have the settings before they serve. Raises InfctlError or OSError."""
    python = await installation.provide(on_progress, force=force)
    await units.write_units(state, python, force=force)
    installation.link_command(python)
    if settings is not None:
        await settings_files.apply(state, settings, python=python)
    await units.start(state)
    return python

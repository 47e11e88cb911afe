"""Keeps a login pointed at the control hosts that etcd lists. Each of its commands imports this, so it stays cheap."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from infctl.client.connect import ClusterTarget
from infctl.client.ops.identities import list_controls, list_identities
from infctl.domain.errors import InfctlError
from infctl.ports.store import Store
from infctl.store.keys import Keys
lazy from infctl.client.hosts.login import save_controls

_READ_SECONDS = 1.0  # for one read on an open connection


def follow_controls(target: ClusterTarget, login_folder: Path) -> ClusterTarget:
    """Return the target with a last step that saves the control hosts. That step never fails the command."""
    known = {endpoint.rpartition(":")[0].strip("[]") for endpoint in target.endpoints}

    async def save_if_changed(store: Store, keys: Keys) -> None:
        with suppress(InfctlError, OSError):
            controls = list_controls(await asyncio.wait_for(list_identities(store, keys), _READ_SECONDS))
            if controls and set(controls) != known:
                save_controls(login_folder, controls)

    return replace(target, after_use=save_if_changed)

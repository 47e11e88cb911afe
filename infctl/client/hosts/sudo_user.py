"""Logs in the person who has set up a control host with sudo, so that their next command needs no sudo."""

import os
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

from infctl.client.hosts import api, units
from infctl.client.hosts.etcd_member import retry
from infctl.client.hosts.registry import Registry
from infctl.client.hosts.state import FOLDER, HostState
from infctl.client.hosts.tokens import create_token
from infctl.client.ops import identities
from infctl.domain.errors import InfctlError
from infctl.store.roles import Role

_TOKEN_SECONDS = 600.0  # it is used at once, but the control hosts' clocks may differ


async def log_in(state: HostState, python: Path, on_progress: Callable[[str], None], *, is_new_host: bool) -> None:
    """The files in their home are written with their own rights. A failure is only a warning."""
    user = os.environ.get("SUDO_USER", "root")
    if user == "root":
        return
    name = re.sub("[^a-z0-9]+", "-", f"{user}-{state.name}".lower())[:63].strip("-")
    registry = Registry(state.cluster.name, [state.address])
    store, keys = registry.store, registry.keys
    try:
        if not is_new_host and await store.get(f"{keys.identities}user/{name}"):
            return
        await identities.remove(store, keys, f"user/{name}", reason="its host was set up again")
        ca = (FOLDER / "ca.pem").read_text()
        check_in = partial(api.call, [state.address], ca, "sync", api.build_request(state))
        await retry("reach the agent", check_in, "see journalctl -u infctl-cluster")
        token = await create_token(
            store, keys, Role.ADMIN, [state.address], ca, gateway_names=(), name=name, ttl=_TOKEN_SECONDS
        )
        await units.run(*units.program(python, "infctl"), "login", "--token-file", "-", user=user, stdin=token.text)
        on_progress(f"{user} is logged in as the admin {name}")
    except InfctlError as error:
        on_progress(f"warning: {user} is not logged in: {error.message}")
        new_token = f"sudo infctl cluster token new admin --name {name}"
        on_progress(f"use sudo infctl, or: {new_token} | infctl login --context NAME --token-file -")
    finally:
        await registry.aclose()

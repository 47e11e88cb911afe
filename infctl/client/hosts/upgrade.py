"""`infctl cluster upgrade`: moves this host's services to the installation that runs the command.

Invariants: nothing restarts before the new version has accepted the configuration; one service restarts at a time; if
one fails, all get their old units back.
"""

import contextlib
import json
from collections.abc import Callable
from pathlib import Path

from packaging.version import Version

from infctl import __version__
from infctl.client.hosts import api, etcd_member, installation, people, preflight, sudo_user, units
from infctl.client.hosts.registry import Registry
from infctl.client.hosts.state import FOLDER, HostState
from infctl.config.replace_file import replace_file
from infctl.domain.errors import Conflict, InfctlError, NodeUnreachable, StoreError, StoreUnavailable
from infctl.ports.store import Compare, Put

OLD_UNITS = FOLDER / "units-before-upgrade.json"  # so that a second run can still go back
_ETCD_TURN_SECONDS = 900.0  # longer than the wait for a turn, a download, a restart and going back


async def upgrade(state: HostState, on_progress: Callable[[str], None], *, dry_run: bool, force: bool) -> None:
    """Raises InfctlError or OSError."""
    if state.unfinished:
        raise Conflict(f"infctl cluster {state.unfinished} has not finished here", hint="run it again")
    await preflight.check_releases(state, on_progress)
    if not state.is_control:
        await _check_controls(state)
    # The agent grants the roles that the new daemons need, and a newer gateway works with older node daemons.
    services = [units.AGENT, *reversed(units.list_daemons(state))]
    if dry_run:
        etcd = ", and etcd if it has a later patch release and the quorum can spare it" if state.is_control else ""
        return on_progress(f"would restart {', '.join(services)} with infctl {__version__}{etcd}")
    python = await installation.provide(on_progress, force=force)
    await units.check_config(units.NODED, FOLDER / "node.yaml", python)
    if state.is_control:
        await units.check_config(units.GATEWAY, FOLDER / "gateway.yaml", python)
    await _replace_services(state, services, python, on_progress, force=force)
    installation.link_command(python)
    if state.is_control:
        await _upgrade_etcd(state, on_progress)
        await people.end_watches()  # 0.5.0 left those of deleted people open
        await sudo_user.log_in(state, python, on_progress, is_new_host=False)
    on_progress(f"node/{state.name} runs infctl {__version__}")


async def _upgrade_etcd(state: HostState, on_progress: Callable[[str], None]) -> None:
    """Hosts take turns, because two that restart their members at once would cost the quorum."""
    async with contextlib.aclosing(Registry(state.cluster.name, [state.address, *state.other_controls])) as registry:
        key = registry.keys.etcd_upgrade
        lease = (await registry.store.grant(_ETCD_TURN_SECONDS)).id

        async def take_turn() -> None:
            if not (await registry.store.txn([Compare.absent(key)], [Put(key, b"{}", lease)])).succeeded:
                raise StoreUnavailable("another host is upgrading its member")

        try:
            await etcd_member.retry("upgrade etcd", take_turn, "the other services are upgraded; run the command again")
            await etcd_member.upgrade(state, on_progress)
        finally:
            with contextlib.suppress(StoreError):
                await registry.store.revoke(lease)


async def _check_controls(state: HostState) -> None:
    """They grant the roles that a new node daemon needs. Raises Conflict."""
    for address in state.cluster.controls:
        with contextlib.suppress(NodeUnreachable):
            reply = await api.call([address], (FOLDER / "ca.pem").read_text(), "info")
            if Version(reply.version or "0") < Version(__version__):
                raise Conflict(
                    f"the control host {address} has an older infctl", hint="upgrade the control hosts first"
                )


async def _replace_services(
    state: HostState, services: list[str], python: Path, on_progress: Callable[[str], None], *, force: bool
) -> None:
    was_interrupted = OLD_UNITS.exists()
    if not was_interrupted:
        texts = {service: units.path_of(service).read_text() for service in services if units.path_of(service).exists()}
        replace_file(OLD_UNITS, json.dumps(texts), mode=0o600)
    restarted = list(services) if was_interrupted else []
    try:
        await units.write_units(state, python, force=force)
        for service in services:
            on_progress(f"restarting {service}")
            restarted.append(service)
            await units.restart(service)
    except InfctlError:
        on_progress("going back to the old units")
        for service, text in json.loads(OLD_UNITS.read_text()).items():
            replace_file(units.path_of(service), text)
        await units.run("systemctl", "daemon-reload")
        for service in reversed(dict.fromkeys(restarted)):
            try:
                await units.restart(service)
            except InfctlError as error:
                on_progress(f"warning: the old version is not back: {error.message}")
        OLD_UNITS.unlink()
        raise
    OLD_UNITS.unlink()
    if await units.is_active(units.NODED):
        await etcd_member.retry("find the node", lambda: preflight.check_registered(state), "see infctl doctor")

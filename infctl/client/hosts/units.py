"""Writes a host's configuration and systemd units, as docs/operate/manual-setup.md does by hand."""

from __future__ import annotations

import asyncio
import json
import re
import shlex
import shutil
import subprocess
from pathlib import Path

from infctl.client.hosts.certificates import tls_files
from infctl.client.hosts.state import ADMIN_PORT, CLIENT_PORT, FOLDER, NODE_PORT, PEER_PORT, HostState
from infctl.client.local.cluster import program
from infctl.config.context import Context, load_contexts, save_context
from infctl.config.daemons.load import load_config
from infctl.config.daemons.node import NodeConfig
from infctl.config.host_address import in_url
from infctl.config.replace_file import replace_file
from infctl.domain.errors import StartFailed

UNITS = Path("/etc/systemd/system")
AGENT = "infctl-cluster"
NODED = "infctl-noded"
GATEWAY = "infctl-gateway"
KEYS_HEADER = "# The cluster's keys. infctl-cluster overwrites this file: use infctl auth key new --in-cluster.\n"
_COMMAND_SECONDS = 600.0  # for a snapshot of 2 GB on a slow disk
_ENDPOINTS = re.compile(r"^endpoints:.*(\n[ \t]*- .*)*", re.MULTILINE)
_HEADER = """\
# Written by infctl cluster, which keeps the endpoints current. You may change the rest.
cluster: "{cluster}"
endpoints: []
"""
_NODE = """\
node: "{name}"
address: "{address}"
etcdTls: {{ca: {etc}/ca.pem, cert: {etc}/daemon.pem, key: {etc}/daemon.key}}
engineUser: infctl-engine
engineTls: {{ca: {etc}/ca.pem, cert: {etc}/engine.pem, key: {etc}/engine.key}}
readApi:
  listen: "{host}:{node_port}"
  tokenFile: {etc}/tokens
  tls: {{cert: {etc}/daemon.pem, key: {etc}/daemon.key}}
"""
_CONTROL_NODE = "watchCertificates: [{etc}/etcd.pem, {etc}/control.pem, {etc}/admin.pem]\n"
_GATEWAY = """\
name: "{name}"
etcdTls: {{ca: {etc}/ca.pem, cert: {etc}/gateway.pem, key: {etc}/gateway.key}}
engineCa: {etc}/ca.pem
listen: "{host}:{client_port}"
tls: {{cert: {etc}/gateway.pem, key: {etc}/gateway.key}}
keysFile: {etc}/keys.yaml
mediaUrlHosts: []
streamIds: on-request
admin: "{host}:{admin_port}"
adminTls: {{cert: {etc}/gateway.pem, key: {etc}/gateway.key}}
adminTokenFile: {etc}/tokens
peer: "{host}:{peer_port}"
peerTls: {{ca: {etc}/ca.pem, cert: {etc}/gateway.pem, key: {etc}/gateway.key}}
"""
_UNIT = """\
# Written by infctl cluster; change it with systemctl edit.
[Unit]
Description={description}
After=network-online.target
Wants=network-online.target
StartLimitIntervalSec=0

[Service]
ExecStart={command}
Restart=always
RestartSec=2
LimitNOFILE=65536
NoNewPrivileges=yes
{settings}

[Install]
WantedBy=multi-user.target
"""


async def run(*argv: str | Path, check: bool = True) -> bool:
    """Return whether the command has succeeded. Raises StartFailed."""
    command = list(map(str, argv))
    try:
        process = await asyncio.to_thread(
            subprocess.run, command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_COMMAND_SECONDS
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise StartFailed(f"{command[0]}: {error}") from None
    if check and process.returncode:
        output = process.stderr.decode(errors="replace").strip()[-600:]
        raise StartFailed(f"{shlex.join(command)}: {output}", hint="fix that, and run the command again")
    return not process.returncode


async def write_unit(name: str, description: str, argv: list[str], *settings: str) -> None:
    path = UNITS / f"{name}.service"
    command = shlex.join(argv).replace("%", "%%").replace(" --", " \\\n  --")
    replace_file(path, _UNIT.format(description=description, command=command, settings="\n".join(settings)))
    path.chmod(0o644)
    await run("systemctl", "enable", name)
    await run("systemctl", "daemon-reload")


def list_daemons(state: HostState) -> list[str]:
    return [NODED, GATEWAY] if state.is_control else [NODED]


async def install_daemon(*flags: str, force: bool) -> None:
    await run(*program(NODED, "infctl_daemon.node.main"), "install", *flags, *(["--force"] if force else []))


async def install(state: HostState, *, force: bool) -> None:
    """Write and start everything but etcd. An existing configuration stays."""
    ports = {"node_port": NODE_PORT, "client_port": CLIENT_PORT, "admin_port": ADMIN_PORT, "peer_port": PEER_PORT}
    values = {"cluster": state.cluster.name, "name": state.name, "address": state.address, "etc": FOLDER, **ports}
    templates = {"node.yaml": _HEADER + _NODE}
    if state.is_control:
        templates["node.yaml"] += _CONTROL_NODE
        templates |= {"gateway.yaml": _HEADER + _GATEWAY, "keys.yaml": KEYS_HEADER}
    for name, template in templates.items():
        if not (FOLDER / name).exists():
            replace_file(FOLDER / name, template.format(host=in_url(state.address), **values), mode=0o600)
    write_endpoints(state)
    await install_daemon(force=force)
    if state.is_control:
        await install_daemon("--gateway", force=force)
        for name in ("gateway.yaml", "gateway.key", "keys.yaml", "tokens"):
            shutil.chown(FOLDER / name, GATEWAY)
    argv = [*program("infctl", "infctl.cli.entry"), "cluster", "agent"]
    await write_unit(AGENT, "infctl cluster agent: certificates, joins and snapshots", argv, "SuccessExitStatus=143")
    await run("systemctl", "enable", "--now", AGENT, *list_daemons(state))


def write_endpoints(state: HostState) -> None:
    line = f"endpoints: {json.dumps(state.cluster.endpoints)}"
    for name in ("node.yaml", "gateway.yaml") if state.is_control else ("node.yaml",):
        text = (FOLDER / name).read_text(encoding="utf-8-sig")
        replace_file((FOLDER / name).resolve(), _ENDPOINTS.sub(line, text))


def write_context(state: HostState, name: str = "", folder: Path = FOLDER, *, make_current: bool) -> None:
    name = name or state.cluster.name
    path = Path(state.contexts_file)
    old = load_contexts(path).contexts.get(name)
    tls = tls_files("admin" if state.is_control else "user", folder)
    token_file = folder / ("viewer.token" if state.kind == "viewer" else "operator.token")
    context = Context(
        name, state.cluster.endpoints, state.cluster.name, tls, token_file, protected=bool(old and old.protected)
    )
    save_context(context, make_current=make_current, path=path)


async def restart_daemons(state: HostState) -> None:
    """Engines and streams continue. One that an operator has stopped stays stopped.

    Raises ConfigError for a node.yaml with which the daemon would not come back.
    """
    stops_groups = load_config(NodeConfig, FOLDER / "node.yaml").stop_groups_on_exit
    for unit in list_daemons(state):
        has_failed = await run("systemctl", "is-failed", unit, check=False)
        await run("systemctl", "reset-failed", unit, check=False)  # planned restarts must not use up its start limit
        if unit == NODED and stops_groups and not has_failed:
            await run("systemctl", "kill", "--kill-who=main", "--signal=KILL", unit, check=False)
        else:
            await run("systemctl", "--no-block", "restart" if has_failed else "try-restart", unit)

"""Writes a host's configuration and systemd units, as docs/operate/manual-setup.md does by hand."""

import asyncio
import json
import os
import pwd
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from infctl.client.hosts.certificates import tls_files
from infctl.client.hosts.state import CLIENT_PORT, FOLDER, PEER_PORT, HostState
from infctl.client.local.cluster import program as find_program
from infctl.config.context import Context, load_contexts, save_context
from infctl.config.daemons.load import load_config
from infctl.config.daemons.node import NodeConfig
from infctl.config.default_ports import ADMIN_PORT, NODE_PORT
from infctl.config.host_address import in_url
from infctl.config.replace_file import replace_file
from infctl.domain.errors import ConfigError, StartFailed

UNITS = Path("/etc/systemd/system")
AGENT = "infctl-cluster"
NODED = "infctl-noded"
GATEWAY = "infctl-gateway"
OWN_PYTHON = Path(sys.executable)
KEYS_HEADER = "# The cluster's keys. infctl-cluster overwrites this file: use infctl auth key new --in-cluster.\n"
_COMMAND_SECONDS = 600.0  # for a snapshot of 2 GB on a slow disk
_NOTICE_SECONDS = 1.0  # until systemd knows that a process has died, and less than RestartSec
_MODULES = {"infctl": "infctl.cli.entry", NODED: "infctl_daemon.node.main", GATEWAY: "infctl_daemon.gateway.main"}
_ENDPOINTS = re.compile(r"^endpoints:.*(\n[ \t]*- .*)*", re.MULTILINE)
_HEADER = """\
# Written by infctl cluster, which keeps the endpoints current. Change all hosts with infctl cluster config.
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
Before={before}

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


async def run(*argv: str | Path, check: bool = True, user: str = "", stdin: str = "") -> bool:
    """Return whether the command has succeeded. Raises StartFailed."""
    return not (await _run(argv, check=check, user=user, stdin=stdin)).returncode


async def _run(
    argv: Sequence[str | Path], *, check: bool = True, user: str = "", stdin: str = ""
) -> subprocess.CompletedProcess[str]:
    command = list(map(str, argv))
    try:
        options = {"input": stdin, "capture_output": True, "errors": "replace", **_as_user(user)}
        process = await asyncio.to_thread(lambda: subprocess.run(command, timeout=_COMMAND_SECONDS, **options))
    except (OSError, KeyError, subprocess.TimeoutExpired) as error:
        raise StartFailed(f"{command[0]}: {error}") from None
    if check and process.returncode:
        output = process.stderr.strip()[-600:]
        raise StartFailed(f"{shlex.join(command)}: {output}", hint="fix that, and run the command again")
    return process


def _as_user(name: str) -> dict[str, Any]:
    """Return the options of a process with this user's rights and home. Raises KeyError if there is no such user."""
    if not name:
        return {}
    user = pwd.getpwnam(name)
    env = {key: value for key, value in os.environ.items() if not key.startswith(("XDG_", "INFCTL_"))}
    groups = os.getgrouplist(name, user.pw_gid)
    return {"user": name, "group": user.pw_gid, "extra_groups": groups, "env": env | {"HOME": user.pw_dir}, "cwd": "/"}


def program(python: Path, name: str) -> list[str]:
    """Return the command of `infctl` or a daemon in the installation of this interpreter."""
    return find_program(name, _MODULES[name]) if python == OWN_PYTHON else [str(python.with_name(name))]


def path_of(unit: str) -> Path:
    return UNITS / f"{unit}.service"


async def is_active(unit: str) -> bool:
    return await run("systemctl", "is-active", unit, check=False)


async def read_main_pid(unit: str) -> int:
    """Return 0 if the service does not run. Raises StartFailed."""
    return int((await _run(["systemctl", "show", "--property=MainPID", "--value", unit])).stdout)


async def check_config(unit: str, path: Path, python: Path = OWN_PYTHON) -> None:
    """Validate a daemon's file as the user who runs it. Raises ConfigError."""
    command = [*program(python, unit), "check-config", str(path)]
    try:
        await run(*command, user=GATEWAY if unit == GATEWAY else "")
    except StartFailed as error:
        problems = " ".join(error.message.removeprefix(shlex.join(command) + ": ").removeprefix("error: ").split())
        raise ConfigError(f"{unit} finds {problems}") from None


async def write_unit(name: str, description: str, argv: list[str], *settings: str, before: str = "") -> None:
    path = path_of(name)
    command = shlex.join(argv).replace("%", "%%").replace(" --", " \\\n  --")
    text = _UNIT.format(description=description, command=command, settings="\n".join(settings), before=before)
    replace_file(path, text.replace("Before=\n", ""))
    path.chmod(0o644)
    await run("systemctl", "enable", name)
    await run("systemctl", "daemon-reload")


def list_daemons(state: HostState) -> list[str]:
    return [NODED, GATEWAY] if state.is_control else [NODED]


async def install_daemon(*flags: str, force: bool, python: Path = OWN_PYTHON) -> None:
    await run(*program(python, NODED), "install", *flags, *(["--force"] if force else []))


async def update_node_unit(python: Path) -> None:
    """It lists the folders that the daemon may write. An edited one stays."""
    await run(*program(python, NODED), "install", check=False)
    await run("systemctl", "daemon-reload")


def render_configuration(state: HostState) -> dict[str, str]:
    """Return the text that a new host's files have, by name."""
    ports = {"node_port": NODE_PORT, "client_port": CLIENT_PORT, "admin_port": ADMIN_PORT, "peer_port": PEER_PORT}
    values = {"cluster": state.cluster.name, "name": state.name, "address": state.address, "etc": FOLDER, **ports}
    templates = {"node.yaml": _HEADER + _NODE}
    if state.is_control:
        templates["node.yaml"] += _CONTROL_NODE
        templates |= {"gateway.yaml": _HEADER + _GATEWAY, "keys.yaml": KEYS_HEADER}
    return {name: template.format(host=in_url(state.address), **values) for name, template in templates.items()}


async def write_units(state: HostState, python: Path, *, force: bool) -> None:
    """Write the configuration and the units of everything but etcd. An existing configuration stays."""
    for name, text in render_configuration(state).items():
        if not (FOLDER / name).exists():
            replace_file(FOLDER / name, text, mode=0o600)
    write_endpoints(state)
    await install_daemon(force=force, python=python)
    if state.is_control:
        await install_daemon("--gateway", force=force, python=python)
        for name in ("gateway.yaml", "gateway.key", "keys.yaml", "tokens"):
            shutil.chown(FOLDER / name, GATEWAY)
    argv = [*program(python, "infctl"), "cluster", "agent"]
    description = "infctl cluster agent: certificates, settings, joins and snapshots"
    daemons = " ".join(f"{unit}.service" for unit in list_daemons(state))  # at a boot, they wait for current settings
    await write_unit(AGENT, description, argv, "Type=notify", "SuccessExitStatus=143", before=daemons)


async def start(state: HostState) -> None:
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
    read_token_file = token_file if token_file.exists() else None  # hosts that still run 0.5.0 need it
    is_protected = bool(old and old.protected)
    context = Context(name, state.cluster.endpoints, state.cluster.name, tls, read_token_file, protected=is_protected)
    save_context(context, make_current=make_current, path=path)


async def restart_daemons(state: HostState) -> None:
    for unit in list_daemons(state):
        await restart(unit, wait=False)


async def restart(unit: str, *, wait: bool = True) -> None:
    """Engines and streams continue. A service that an operator has stopped stays stopped.

    Raises StartFailed, or ConfigError for a node.yaml with which the daemon would not come back.
    """
    stops_groups = unit == NODED and load_config(NodeConfig, FOLDER / "node.yaml").stop_groups_on_exit
    has_failed = await run("systemctl", "is-failed", unit, check=False)
    await run("systemctl", "reset-failed", unit, check=False)  # planned restarts must not use up its start limit
    verb = "restart" if has_failed else "try-restart"
    if stops_groups and not has_failed:
        if not await run("systemctl", "kill", "--kill-who=main", "--signal=KILL", unit, check=False) or not wait:
            return
        await asyncio.sleep(_NOTICE_SECONDS)
        verb = "start"
    try:
        await run("systemctl", *([] if wait else ["--no-block"]), verb, unit)
    except StartFailed:
        raise StartFailed(f"{unit} does not start; see journalctl -u {unit}") from None

"""Write the systemd unit and an initial configuration for this installation.

A unit carries a digest of its text and is not overwritten after a manual edit, except with --force. An existing
configuration is never changed. Its user is created. Nothing is started; the next commands are printed.
"""

import argparse
import asyncio
import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import infctl_daemon
from infctl.config.daemons.gateway import GatewayConfig
from infctl.config.daemons.load import load_config
from infctl.config.daemons.node import NodeConfig
from infctl.config.node_defaults import NodeDefaults
from infctl.config.replace_file import open_replacement
from infctl.domain.errors import ConfigError, Conflict, InfctlError, PermissionDenied
from infctl.domain.ids import check_name
from infctl_daemon.proc.systemd_unit import too_old
from infctl_daemon.runtime.console import print_error, print_out
from infctl_daemon.runtime.etcd_options import EtcdTarget, check_releases

MARK = "# infctl-install: "
UNITS = Path("/etc/systemd/system")
SYSUSERS = Path("/etc/sysusers.d")


@dataclass(frozen=True, slots=True)
class InstallFile:
    """A file to write. `is_generated`: it carries a digest of its text."""

    path: Path
    text: str
    is_generated: bool


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="infctl-noded install", description=__doc__.partition("\n")[0])
    parser.add_argument("--print", action="store_true", dest="show", help="print the files without writing them")
    parser.add_argument("--gateway", action="store_true", help="install the gateway instead of the node daemon")
    parser.add_argument(
        "--force",
        action="store_true",
        help="overwrite edited files, and skip the check that the gateway's user can read this installation",
    )
    parser.add_argument(
        "--config", type=Path, help="configuration file (default /etc/infctl/node.yaml or gateway.yaml)"
    )
    parser.add_argument("--endpoints", metavar="HOST:PORT,...", help="etcd endpoints for a new configuration")
    parser.add_argument("--cluster", default=NodeDefaults.cluster, help="cluster name for a new configuration")
    parser.add_argument("--root", type=Path, default=Path("/"), help="write under this directory, e.g. an image")
    args = parser.parse_args(argv)
    try:
        files = plan(args)
        if args.show:
            print_out("\n".join(f"# {file.path}\n{file.text}" for file in files))
            return 0
        if os.geteuid() != 0 and args.root == Path("/"):
            raise PermissionDenied(
                f"only root may write {UNITS}", hint="use sudo, --print to see the files, or --root DIR"
            )
        if args.root == Path("/") and (problem := too_old()):
            raise ConfigError(problem, hint="upgrade systemd, or start the programs from a unit of your own")
        if (problem := find_access_problem(args.gateway)) and not args.force:
            raise ConfigError(problem, hint="install infctl where every user can read it, such as /opt/infctl")
        if args.root == Path("/") and all(file.path.exists() for file in files):
            check_cluster(args.gateway, files[-1].path)
        outcomes = [f"{write(file, args.root, force=args.force)} {file.path}" for file in files]
    except InfctlError as error:
        return print_error(error)
    steps = next_steps(args.gateway, files[-1].path)
    if args.root != Path("/") or not create_user(files[1].path):
        steps.insert(0, f"systemd-sysusers {files[1].path}")
    print_out("\n".join([*outcomes, "next:", *(f"  {line}" for line in steps)]))
    return 0


def plan(args: argparse.Namespace) -> list[InstallFile]:
    """Return the unit, its users and its configuration. Raises ConfigError if the existing one is invalid."""
    program = "infctl-gateway" if args.gateway else "infctl-noded"
    config = (args.config or Path("/etc/infctl") / ("gateway.yaml" if args.gateway else "node.yaml")).absolute()
    endpoints = [endpoint.strip() for endpoint in (args.endpoints or "127.0.0.1:2379").split(",") if endpoint.strip()]
    existing = args.root / config.relative_to("/")
    values = {
        "noded": command(program, "infctl_daemon.node.main"),
        "gateway": command(program, "infctl_daemon.gateway.main"),
        "config": quote_path(config),
        "writable": list_writable_paths(args.gateway, existing if existing.exists() else None),
        "cluster": check_name(args.cluster, "cluster"),
        "endpoints": json.dumps(endpoints),
    }
    files = [InstallFile(UNITS / f"{program}.service", add_digest(fill_template(f"{program}.service", values)), True)]
    files.append(
        InstallFile(SYSUSERS / f"{program}.conf", add_digest(fill_template(f"{program}.sysusers.conf", values)), True)
    )
    text = existing.read_text() if existing.exists() else fill_template(config_template(args.gateway), values)
    return [*files, InstallFile(config, text, False)]


def check_cluster(gateway: bool, path: Path) -> None:
    """Raise ConfigError if the cluster that the configuration names is too old to be upgraded to this release."""
    config = load_config(GatewayConfig, path) if gateway else load_config(NodeConfig, path)
    tls = config.etcd_tls.files()
    # a configuration may be incomplete until the program starts, which checks again
    if config.endpoints and (tls is None or all(path.exists() for path in tls.paths)):
        asyncio.run(check_releases(EtcdTarget(tuple(config.endpoints), tls), config.cluster, print_out))


def config_template(gateway: bool) -> str:
    return "gateway.yaml" if gateway else "node.yaml"


def fill_template(name: str, values: dict[str, str]) -> str:
    """Return a template with its @word@ placeholders replaced."""
    text = (_find_templates() / name).read_text()
    for placeholder, value in values.items():
        text = text.replace(f"@{placeholder}@", value)
    return text


def _find_templates() -> Path:
    """Find the templates: inside the package in a wheel, beside it in a source tree."""
    package = Path(infctl_daemon.__file__).parent
    folders = [folder for folder in (package / "systemd", package.parent / "systemd") if folder.is_dir()]
    if not folders:
        raise ConfigError(f"the unit templates are missing from {package}", hint="reinstall infctl")
    return folders[0]


def command(program: str, module: str) -> str:
    """Return the unit's command: the console script beside this interpreter, or `python -m module`."""
    script = Path(sys.executable).with_name(program)
    return quote_path(script) if script.exists() else f"{quote_path(Path(sys.executable))} -m {module}"


def quote_path(path: Path) -> str:
    """Quote a path for a unit file."""
    text = str(path).replace("\\", "\\\\").replace("%", "%%").replace('"', '\\"')
    return f'"{text}"' if any(c in text for c in " \t\"';") else text


def list_writable_paths(gateway: bool, config: Path | None) -> str:
    """Return the configured directories that the unit must make writable, beyond systemd's defaults."""
    if gateway:
        gateway_config = load_config(GatewayConfig, config) if config else GatewayConfig()
        defaults = {gateway_config.state_dir: "/var/lib/infctl/gateway"}
    else:
        node = load_config(NodeConfig, config) if config else NodeConfig()
        defaults = {node.state_dir: NodeDefaults.state_dir, node.run_dir: NodeDefaults.run_dir}
        defaults[node.hub.cache_dir] = ""
    return "".join(f" {quote_path(Path(path))}" for path, default in defaults.items() if path != default)


def add_digest(text: str) -> str:
    return f"{text}{MARK}{hashlib.sha256(text.encode()).hexdigest()[:16]}\n"


def matches_digest(text: str) -> bool:
    """Check that the file still matches its digest."""
    body, mark, digest = text.rpartition(MARK)
    return bool(mark) and add_digest(body) == f"{body}{MARK}{digest}"


def write(file: InstallFile, root: Path, *, force: bool) -> str:
    """Write one file and return what was done. Raises Conflict if it was edited, or PermissionDenied."""
    path = root / file.path.relative_to("/")
    try:
        old_text = path.read_text() if path.exists() else None
        if old_text == file.text:
            return "unchanged" if file.is_generated else "kept     "
        if old_text is not None and not matches_digest(old_text) and not force:
            raise Conflict(
                f"{path} was changed by hand",
                reason="Changed",
                hint="move the changes to a drop-in (systemctl edit), or overwrite them with --force",
            )
        path.parent.mkdir(parents=True, exist_ok=True)
        with open_replacement(path) as output:
            os.fchmod(output.fileno(), 0o644)  # whatever the umask
            output.write(file.text.encode())
    except OSError as error:
        raise PermissionDenied(f"{path}: {error.strerror or error}") from None
    return "wrote    " if old_text is None else "replaced "


def find_access_problem(gateway: bool) -> str:
    """Return why the gateway's user could not run this installation, or ""."""
    if not gateway:
        return ""
    for path in {Path(sys.executable), Path(sys.base_prefix), Path(infctl_daemon.__file__)}:
        real = path.resolve()
        for folder in real.parents:
            if not folder.stat().st_mode & 0o001:
                return f"the gateway runs as infctl-gateway, which cannot access {folder} (needed for {real})"
            if str(folder) in ("/tmp", "/var/tmp"):
                return f"the gateway has a private /tmp, so it would not see {real}"
    return ""


def create_user(sysusers: Path) -> bool:
    try:
        return subprocess.run(["systemd-sysusers", sysusers], timeout=30).returncode == 0
    except OSError, subprocess.TimeoutExpired:
        return False


def next_steps(gateway: bool, config: Path) -> list[str]:
    program = "infctl-gateway" if gateway else "infctl-noded"
    restart_note = "streams finish" if gateway else "engines keep running"
    return [
        f"{program} check-config {config}",
        "systemctl daemon-reload",
        f"systemctl enable --now {program}",
        f"systemctl restart {program}   # if it is already running; {restart_note}",
    ]

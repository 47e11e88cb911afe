"""`infctl auth`: manage certificates, etcd roles and the API keys of gateway clients."""

from pathlib import Path
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import AllowUnsafeEtcd, ClusterFlags, DryRun, Yes
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.connect import ClusterTarget
from infctl.client.diagnose.cluster_doctor import require_safe_roles
from infctl.client.ops.auth_certs import parse_holders, write_certificates
from infctl.client.ops.auth_init import init_access, parse_user_roles
from infctl.store.roles import Role
lazy from infctl.cli.commands import auth_key

HELP = "Manage certificates, etcd roles and gateway API keys."

CERTS = """Create a CA and certificates for etcd members, node daemons, gateways and users. Safe to run again.

Each NAME gets a folder with ca.pem and a certificate and key of each kind, to copy to that host or user. A certificate
is valid for NAME and the listed IP addresses and DNS names. Its CN, which `infctl auth init` gives a role, is
daemon@NAME, gateway@NAME or the user's name. An existing certificate is reissued if its addresses changed or less than
a third of its lifetime is left. The CA and keys are never replaced; keep ca.key off the cluster's hosts.

\b
Examples:
  infctl auth certs --etcd gpu-1=10.0.0.1 --daemon gpu-1=10.0.0.1
  infctl auth certs --gateway gpu-1=10.0.0.1,llm.example.com
  infctl auth certs --user root --user amy --days 90
"""

INIT = """Create the cluster's roles in etcd and assign them to users. Safe to run again.

viewer can read everything except prompts, responses and keys; operator can also drain, cordon and migrate; admin can do
everything; daemon and gateway are for those processes. A user is the CN of a client certificate. Roles take effect once
etcd authentication is enabled (docs/operate/etcd.md); after that, this command requires etcd's root role.

\b
Examples:
  infctl auth init
  infctl auth init --user daemon@gpu-1=daemon --user amy=operator
"""

_HOST = "NAME=ADDRESS,..."

SYNONYMS = {"keys": "key", "token": "key", "cert": "certs", "certificates": "certs"}


def command() -> Any:
    commands = {
        "certs": ("Create a CA and certificates.", lambda: leaf("certs", certs, CERTS)),
        "init": ("Create roles in etcd.", lambda: leaf("init", init, INIT)),
        "key": ("Manage API keys.", lambda: auth_key.command()),
    }
    return LazyGroup("auth", help=HELP, synonyms=SYNONYMS, sections={"Commands": commands})


def certs(
    etcds: Annotated[
        list[str] | None, typer.Option("--etcd", metavar=_HOST, help="An etcd member. Repeatable.")
    ] = None,
    daemons: Annotated[
        list[str] | None, typer.Option("--daemon", metavar=_HOST, help="A node daemon. Repeatable.")
    ] = None,
    gateways: Annotated[
        list[str] | None, typer.Option("--gateway", metavar=_HOST, help="A gateway. Repeatable.")
    ] = None,
    users: Annotated[
        list[str] | None, typer.Option("--user", metavar="NAME", help="An operator, or etcd's root. Repeatable.")
    ] = None,
    folder: Annotated[str, typer.Option("--dir", metavar="DIR", help="Folder of the CA and certificates.")] = "pki",
    days: Annotated[int, typer.Option("--days", metavar="N", min=1, max=3650, help="Lifetime in days.")] = 365,
    renew: Annotated[bool, typer.Option("--renew", help="Also reissue certificates that are current.")] = False,
) -> None:
    holders = parse_holders(etcds or [], daemons or [], gateways or [], users or [])
    for line in write_certificates(Path(folder).expanduser(), holders, days, renew=renew):
        io.out(line)


def init(
    cluster_flags: ClusterFlags,
    users: Annotated[
        list[str] | None, typer.Option("--user", metavar="CN=ROLE", help="Assign a role to a user. Repeatable.")
    ] = None,
    allow_unsafe_etcd: AllowUnsafeEtcd = False,
    dry_run: DryRun = False,
    yes: Yes = False,
) -> None:
    roles = parse_user_roles(users or [])
    cluster_target = cluster_flags.resolve()
    if not allow_unsafe_etcd:
        run_async(require_safe_roles(cluster_target, roles.values()))
    if not dry_run:
        confirm_change(
            "Write roles into etcd?",
            Risk.LOW,
            cluster_target.cluster,
            ConfirmFlags(yes=yes),
            cluster_target,
            ask_reason=False,
        )
    run_async(_init(cluster_target, roles, dry_run))


async def _init(cluster_target: ClusterTarget, users: dict[str, Role], dry_run: bool) -> None:
    changed = False
    async for message in init_access(cluster_target, users, dry_run=dry_run):
        changed = True
        io.out(f"{message}{' (dry run)' if dry_run else ''}")
    if not changed:
        io.out("unchanged")

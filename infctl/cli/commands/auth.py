"""`infctl auth`: manage certificates, etcd roles and the API keys of gateway clients."""

from pathlib import Path
from typing import Annotated, Any

import typer

from infctl.cli import io
from infctl.cli.confirmation import ConfirmFlags, Risk, confirm_change
from infctl.cli.options import AllowUnsafeEtcd, ClusterFlags, DryRun, TableFormat, Yes, check_output
from infctl.cli.output.records import print_document
from infctl.cli.runner import run_async
from infctl.cli.tree import LazyGroup, leaf
from infctl.client.connect import ClusterTarget, open_cluster
from infctl.client.diagnose.cluster_doctor import require_safe_roles
from infctl.client.ops import cluster_keys, identities
from infctl.client.ops.auth_certs import parse_holders, write_certificates
from infctl.client.ops.auth_init import init_access, parse_user_roles
from infctl.config.security.api_keys_edit import add_entry, new_key
from infctl.domain.errors import UsageError
from infctl.store.roles import Role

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

KEY = "Manage API keys."

NEW = """Generate an API key and print it. It is shown only once: the keys file stores only its SHA-256 hash.

WHO is the principal that owns the key's streams. To rotate a key without downtime, create a second one for the same
principal, distribute it, then remove the old entry, which ends that key's streams. Gateways reload the keys file when
it changes. Without --keys-file, the entry is printed to stderr for you to add. Limits are set in that entry
(docs/operate/security.md).

With --in-cluster, it reaches all gateways of a cluster from `infctl cluster init` within seconds.

\b
Examples:
  infctl auth key new amy --keys-file /etc/infctl/keys.yaml
  infctl auth key new oncall --operator --expires 2027-01-31
  infctl auth key new search --in-cluster --set requestsPerMinute=600
"""

LIST = """List the API keys that are stored in the cluster.

\b
Examples:
  infctl auth key ls
"""

REVOKE = """Revoke an API key that is stored in the cluster. Its streams end within seconds.

So do its waiting and background requests. Those of other keys with the same name go on.

\b
Examples:
  infctl auth key revoke 3f2a9c01b7de
"""

# as YAML comments, because stderr may be appended to a keys file
_NOT_STORED = """\
# No gateway accepts this key yet. In a cluster from `infctl cluster init`, run the command again with --in-cluster.
# Otherwise add the entry above to each gateway's keysFile.
"""

_HOST = "NAME=ADDRESS,..."

SYNONYMS = {"keys": "key", "token": "key", "cert": "certs", "certificates": "certs"}
KEY_SYNONYMS = {"create": "new", "add": "new", "make": "new", "generate": "new"}


def command() -> Any:
    commands = {
        "certs": ("Create a CA and certificates.", lambda: leaf("certs", certs, CERTS)),
        "init": ("Create roles in etcd.", lambda: leaf("init", init, INIT)),
        "key": ("Manage API keys.", _key_commands),
    }
    return LazyGroup("auth", help=HELP, synonyms=SYNONYMS, sections={"Commands": commands})


def _key_commands() -> Any:
    commands = {
        "new": ("Generate an API key.", lambda: leaf("new", new, NEW)),
        "ls": ("List the cluster's keys.", lambda: leaf("ls", ls, LIST)),
        "revoke": ("Revoke one of them.", lambda: leaf("revoke", revoke, REVOKE)),
    }
    return LazyGroup("key", help=KEY, synonyms=KEY_SYNONYMS, sections={"Commands": commands})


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


def new(
    cluster_flags: ClusterFlags,
    principal: Annotated[str, typer.Argument(metavar="WHO", show_default=False)],
    operator: Annotated[bool, typer.Option("--operator", help="Allow reading and cancelling any stream.")] = False,
    expires: Annotated[str, typer.Option("--expires", metavar="DATE", help="Expiry date, e.g. 2027-01-31.")] = "",
    keys_file: Annotated[
        str, typer.Option("--keys-file", metavar="FILE", help="Append the entry to this file, creating it if needed.")
    ] = "",
    in_cluster: Annotated[bool, typer.Option("--in-cluster", help="Store the entry in the cluster.")] = False,
    settings: Annotated[
        list[str] | None, typer.Option("--set", metavar="FIELD=VALUE", help="A limit of the key. Repeatable.")
    ] = None,
) -> None:
    if in_cluster and keys_file:
        raise UsageError("pass either --in-cluster or --keys-file")
    generated = new_key(principal, operator=operator, expires=expires, settings=settings or ())
    if in_cluster:
        run_async(_store_key(cluster_flags.resolve(), generated.fields))
    elif keys_file:
        add_entry(Path(keys_file).expanduser(), generated.entry)
    else:
        io.err(generated.entry + _NOT_STORED, end="")
    io.out(generated.key)


async def _store_key(cluster_target: ClusterTarget, entry: dict[str, Any]) -> None:
    async with open_cluster(cluster_target) as (store, keys):
        await identities.require_controls(store, keys)
        await cluster_keys.store_key(store, keys, entry)


def ls(cluster_flags: ClusterFlags, output: TableFormat = "table") -> None:
    async def read() -> list[dict[str, Any]]:
        async with open_cluster(cluster_flags.resolve()) as (store, keys):
            return await cluster_keys.list_entries(store, keys.api_keys)

    check_output(output, "table", "json", "yaml")
    entries = run_async(read())
    for entry in entries:
        del entry["sha256"]  # the id is its start
    print_document({"items": entries}, output)


def revoke(
    cluster_flags: ClusterFlags, key_id: Annotated[str, typer.Argument(metavar="ID", show_default=False)]
) -> None:
    async def delete() -> None:
        async with open_cluster(cluster_flags.resolve()) as (store, keys):
            await cluster_keys.revoke(store, keys, "key", key_id)

    run_async(delete())
    io.out(f"key {key_id} revoked; its streams end within seconds")

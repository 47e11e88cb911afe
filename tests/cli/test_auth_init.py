"""`infctl auth init` on an etcd with authentication: what each role can and cannot do."""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from infctl.adapters.etcd import EtcdStore
from infctl.domain.errors import StoreDenied
from infctl.domain.ids import stream_id
from infctl.domain.tools.execution import Claim, State
from infctl.domain.tools.key import ToolKey
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.lost_history import record_loss
from infctl.store.records.cluster import GroupSpec, NodeStatus, PoolSpec
from infctl.store.records.tools import ToolData
from infctl.store.roles import Role
from infctl.store.stamp import now_ms
from infctl_daemon.gateway.journal.compaction import Compactor
from infctl_daemon.gateway.tools.ledger import ToolLedger
from infctl_daemon.gateway.tools.space import LedgerSpace
from tests.support.clusters.in_process import DEFAULTS
from tests.support.network.certs import HAVE_OPENSSL, Authority, answering, etcdctl, tls_etcd
from tests.support.store.etcd import BINARIES
from tests.support.store.storage import make_budget

pytestmark = [
    pytest.mark.skipif(not BINARIES, reason="no etcd on this machine"),
    pytest.mark.skipif(not HAVE_OPENSSL, reason="no openssl to make certificates with"),
]
KEYS = Keys("default")
HIDDEN = (KEYS.prompts, KEYS.tokens, KEYS.secrets, KEYS.peer_key)


async def is_allowed(store: EtcdStore, *, read: str = "", write: str = "") -> bool:
    try:
        await (store.range(read) if read else store.put(write, b"{}"))
    except StoreDenied:
        return False
    return True


async def test_each_role_has_exactly_its_permissions(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "tls")
    for name in ("server", "root", *Role):
        authority.issue(name)

    async def infctl(user: str, *words: str) -> tuple[int, str, str]:
        files = authority.files(user)
        tls_files = {"CA": files.ca, "CERT": files.cert, "KEY": files.key}
        env = {**os.environ, "HOME": str(tmp_path)} | {f"INFCTL_ETCD_{k}": str(v) for k, v in tls_files.items()}
        argv = [sys.executable, "-m", "infctl.cli.entry", *words, "--endpoints", endpoint]
        process = await asyncio.to_thread(subprocess.run, argv, env=env, capture_output=True, text=True, timeout=60)
        return process.returncode, process.stdout, process.stderr

    async def check_roles(user: str) -> list[str]:
        checks = json.loads((await infctl(user, "doctor", "-o", "json"))[1])["checks"]
        return [check["answer"] for check in checks if check["check"] == "etcd roles"]

    async with tls_etcd(BINARIES[0], tmp_path / "etcd", authority, "server") as endpoint:
        root = EtcdStore([endpoint], tls=authority.files("root"))
        await answering(root)
        spec = GroupSpec(name="a", pool="p", node="n1", model_path="/m", max_running=1, max_queued=1)
        for key, record in (
            (KEYS.pool_spec("p"), PoolSpec(name="p", model="m")),
            (KEYS.group_spec("a"), spec),
            (KEYS.node_status("n1"), NodeStatus(node="n1")),
        ):
            await root.put(key, encode(record))
        users = [word for role in Role for word in ("--user", f"{role}={role}")]
        leaks_watches = BINARIES[0].version < (3, 5, 33)
        if leaks_watches:
            code, out, err = await infctl("root", "auth", "init", *users)
            assert (code, out) == (6, "") and "--allow-unsafe-etcd" in err
            assert await check_roles("root") == []
            users.append("--allow-unsafe-etcd")
        code, out, err = await infctl("root", "auth", "init", *users)
        assert (code, len(out.splitlines()), err) == (0, 10, "")
        for line in ("user add root --no-password", "user grant-role root root", "auth enable"):
            await asyncio.to_thread(etcdctl, endpoint, authority.files("root"), *line.split())
        assert await infctl("root", "auth", "init", *users) == (0, "unchanged\n", "")
        # what somebody granted by hand is taken back
        extra = f"role grant-permission infctl-default-viewer --prefix=true read {KEYS.prompts}"
        await asyncio.to_thread(etcdctl, endpoint, authority.files("root"), *extra.split())
        assert await infctl("root", "auth", "init") == (0, "role infctl-default-viewer changed\n", "")

        gateway = EtcdStore([endpoint], tls=authority.files("gateway"))
        compactor = Compactor(gateway, KEYS, "auto")
        await compactor.check(1, is_due=False)
        assert compactor.compacts, "nobody else's keys were there"
        gateway._status_denied = True  # as on releases that reserve the call for root
        status = await gateway.status()
        root_status = await root.status()
        assert (status.version, status.cluster_id) == (
            root_status.version,
            root_status.cluster_id,
        ) and status.db_size_in_use
        await root.put("/another-program", b"")
        await infctl("root", "auth", "init")
        await (compactor := Compactor(gateway, KEYS, "auto")).check(1, is_due=False)
        assert not compactor.compacts
        await gateway.close()

        assert (await infctl("viewer", "get", "groups", "-o", "name"))[:2] == (0, "group/a\n")
        checks = json.loads((await infctl("viewer", "doctor", "-o", "json"))[1])["checks"]
        assert {"alarms", "versions", "orphans"} <= {check["check"] for check in checks}
        assert [check for check in checks if "permission" in check["message"]] == []
        if leaks_watches:
            assert [await check_roles(user) for user in ("root", "viewer", "admin")] == [["bad"], ["bad"], ["warn"]]
        drain = ("drain", "group/a", "--yes", "--no-wait")
        code, out, err = await infctl("viewer", *drain)
        assert (code, out) == (77, "") and "StorePermissionDenied" in err
        assert (await root.range(KEYS.intents)).kvs == ()
        assert (await infctl("operator", *drain))[0] == 0
        assert (await infctl("operator", "cordon", "node/n1"))[:2] == (0, "node/n1 cordoned\n")
        assert (await infctl("viewer", "auth", "init"))[0] == 77

        stores = {role: EtcdStore([endpoint], tls=authority.files(role)) for role in Role}
        reads = {role: [await is_allowed(store, read=key) for key in HIDDEN] for role, store in stores.items()}
        assert reads == {
            Role.VIEWER: [False] * 4,
            Role.OPERATOR: [False] * 4,
            Role.ADMIN: [True] * 4,
            Role.DAEMON: [False, False, True, False],
            Role.GATEWAY: [True] * 4,
        }
        specs = {role: await is_allowed(store, write=KEYS.group_spec("b")) for role, store in stores.items()}
        assert [role for role, can_write in specs.items() if can_write] == [Role.ADMIN, Role.DAEMON]
        assert not await is_allowed(stores[Role.GATEWAY], write=KEYS.endpoint("a"))
        assert not await is_allowed(stores[Role.ADMIN], write="/infctl/v1/other/policy")

        gateway = stores[Role.GATEWAY]
        key = ToolKey(stream_id(int(now_ms()), os.urandom(11)), 0)
        space = LedgerSpace(gateway, KEYS, DEFAULTS.tools, make_budget(gateway))
        ledger = ToolLedger(gateway, KEYS, space, lambda: record_loss(gateway, KEYS, 0))
        await ledger.claim(key, "amy", Claim("c", "pay", "digest", idempotent=True), "private", 3600)
        await ledger.renew(key, "amy", "c")
        await ledger.record(key, "amy", "c", State.UNKNOWN, ToolData())
        code, out, _ = await infctl("viewer", "tools", "show", str(key))
        assert code == 0 and "unknown" in out and "private" not in out
        for role, code in (("viewer", 77), ("operator", 0)):
            assert (await infctl(role, "tools", "resolve", str(key), "--failed", "--yes"))[0] == code
        for store in (root, *stores.values()):
            await store.close()

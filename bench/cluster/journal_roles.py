"""Measures what etcd's roles cost the journal: the same writes as root and as a gateway's user, over mutual TLS.

`python -m bench.run journal_roles`

Newer servers check every key of a lease on each put of a user other than root. Older ones do so only outside of
transactions, so plain puts on the fullest lease stand in for them.
"""

import asyncio
import statistics
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from bench.harness.report import make_report
from infctl.adapters.etcd import EtcdStore
from infctl.client.connect import ClusterTarget
from infctl.client.ops.auth_init import init_access
from infctl.ports.store import Delete
from infctl.store.keys import Keys
from infctl.store.roles import Role
from infctl_daemon.gateway.journal.leases import RotatingLease
from infctl_daemon.gateway.journal.token_log import FLUSH_BATCH
from infctl_daemon.gateway.journal.writer import JournalWriter
from tests.support.network.certs import Authority, answering, etcdctl, tls_etcd
from tests.support.store.etcd import BINARIES

KEYS = Keys()
USERS = ("root", "gateway")


async def _measure(store: EtcdStore, streams: int) -> dict[str, float]:
    lease = RotatingLease(store, ttl=900, interval=60)
    journal = JournalWriter(store)
    rotating = asyncio.create_task(lease.run())
    began = time.monotonic()
    for number in range(1, streams + 1):
        journal.put(KEYS.prompt(str(number)), b"x" * 500, lease.current)
        if not number % FLUSH_BATCH:
            await journal.drain(60)
    journalled = time.monotonic() - began
    rotating.cancel()
    [(fullest, keys)] = Counter(kv.lease for kv in (await store.range(KEYS.prompts, keys_only=True)).kvs).most_common(1)
    began = time.monotonic()
    for _ in range(125):
        await store.put(KEYS.prompt("plain"), b"", lease=fullest)
    plain = time.monotonic() - began
    await store.txn([], [Delete(KEYS.prompts, prefix=True)])
    return {"journal_s": round(journalled, 3), "plain_puts_s": round(plain, 3), "keys_of_fullest_lease": keys}


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    results = {}
    rounds = range(1 if quick else 5)
    with tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        authority = Authority(Path(folder) / "tls")
        for name in ("server", *USERS):
            authority.issue(name)
        async with tls_etcd(BINARIES[-1], Path(folder) / "etcd", authority, "server") as endpoint:
            root = authority.files("root")
            stores = {user: await answering(EtcdStore([endpoint], tls=authority.files(user))) for user in USERS}
            async for _ in init_access(ClusterTarget((endpoint,), "default", "bench", root), {"gateway": Role.GATEWAY}):
                pass
            for line in ("user add root --no-password", "user grant-role root root", "auth enable"):
                await asyncio.to_thread(etcdctl, endpoint, root, *line.split())
            for round_ in rounds:
                for user, store in stores.items():
                    results[f"{user}.{round_}"] = await _measure(store, 500 if quick else 6000)
            for store in stores.values():
                await store.close()
    ratios = {
        f"{name} gateway/root": round(
            statistics.median(results[f"gateway.{n}"][name] / results[f"root.{n}"][name] for n in rounds), 2
        )
        for name in ("journal_s", "plain_puts_s")
    }
    return make_report(results, list(USERS), ratios)

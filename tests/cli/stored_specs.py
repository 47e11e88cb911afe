"""The smallest documents of a pool and a group, and access to what etcd has stored."""

import asyncio

from infctl.adapters.etcd import EtcdStore
from infctl.ports.store import KeyValue

POOL = "apiVersion: infctl/v1\nkind: Pool\nmetadata: {name: p}\nspec: {model: m}\n"
GROUP = """\
apiVersion: infctl/v1
kind: Group
metadata: {name: g}
spec: {pool: p, node: n, engine: sim, modelPath: /m, maxRunning: 4, maxQueued: 8}
"""


def stored_kv(endpoint: str, key: str, value: bytes | None = None) -> KeyValue | None:
    async def put_and_get() -> KeyValue | None:
        store = EtcdStore([endpoint])
        try:
            if value is not None:
                await store.put(key, value)
            return await store.get(key)
        finally:
            await store.close()

    return asyncio.run(put_and_get())

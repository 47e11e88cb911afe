"""A pool whose engines take seconds to prefill a context, and slow down with their batch."""

import contextlib

from infctl.store.records.cluster import Drain
from tests.support.clusters.api_keys import write_keys_file
from tests.support.clusters.cluster import BIN
from tests.support.clusters.templated import templated

CONTEXT = 3000  # tokens, which take 1.5 s
COSTS = ("--sim-prefill-rate=2000", "--chunked-prefill-size=512", "--sim-first-token-seconds=0")
COSTS += ("--sim-decode-seconds=0.06", "--sim-decode-seconds-each=0.02")
NO_KV_EVENTS = ("--kv-events-config", '{"publisher":"null"}')
SMALL_CACHE = "--max-total-tokens=16000"  # for four contexts
RATIO = ("infctl_gateway_pool_live_context_ratio", "tiny")
WAITING = ("infctl_gateway_cache_waiting_streams",)


def with_key(key):
    return {"authorization": f"Bearer {key}"}


@contextlib.asynccontextmanager
async def slow_prefill(folder, replicas, *engine_args, gateways=1, workers=1, tp=1, keys=(), **pool):
    """`cluster.urls` and `cluster.admins` are those of all gateways, and `cluster.spec` is the pool's template.

    Each of the API `keys` is its own secret.
    """
    command = [str(BIN / "infctl-gateway"), "--workers", str(workers)]
    if keys:
        command += ["--keys-file", str(write_keys_file(folder, *({"name": key, "key": key} for key in keys)))]
    async with templated(folder, nodes=1, gateway=command) as cluster:
        cluster.spec = cluster.template(*COSTS, *engine_args, tp=tp, drain=Drain())
        await cluster.apply_pool(replicas, cluster.spec, **pool)
        cluster.urls = [cluster.url]
        cluster.admins = [cluster.admin]
        for number in range(2, gateways + 1):
            url, admin = await cluster.spawn_gateway(f"gw{number}", f"gw{number}")
            cluster.urls.append(url)
            cluster.admins.append(admin)
        await cluster.settled()
        yield cluster

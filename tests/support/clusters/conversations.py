"""A pool whose engines take seconds to prefill a context, and slow down with their batch."""

import contextlib

from infctl.store.records.cluster import Drain
from tests.support.clusters.cluster import BIN
from tests.support.clusters.templated import templated

CONTEXT = 3000  # tokens, which take 1.5 s
COSTS = ("--sim-prefill-rate=2000", "--chunked-prefill-size=512", "--sim-first-token-seconds=0")
COSTS += ("--sim-decode-seconds=0.06", "--sim-decode-seconds-each=0.02")
NO_KV_EVENTS = ("--kv-events-config", '{"publisher":"null"}')
SMALL_CACHE = "--max-total-tokens=16000"  # for four contexts
RATIO = ("infctl_gateway_pool_live_context_ratio", "tiny")


@contextlib.asynccontextmanager
async def slow_prefill(folder, replicas, *engine_args, gateways=1, workers=1, tp=1, **pool):
    """`cluster.urls` are those of all gateways, and `cluster.spec` is the pool's template."""
    command = [str(BIN / "infctl-gateway"), "--workers", str(workers)]
    async with templated(folder, nodes=1, gateway=command) as cluster:
        cluster.spec = cluster.template(*COSTS, *engine_args, tp=tp, drain=Drain())
        await cluster.apply_pool(replicas, cluster.spec, **pool)
        cluster.urls = [cluster.url]
        for number in range(2, gateways + 1):
            url, _ = await cluster.spawn_gateway(f"gw{number}", f"gw{number}")
            cluster.urls.append(url)
        await cluster.settled()
        yield cluster

"""Shares through the store which sampling features a pool's clients use, so that its launches warm up for them."""

import contextlib

from infctl.domain.errors import StoreError
from infctl.store.codec import BadRecord, decode, encode
from infctl.store.records.cluster import FeatureUse
from infctl.store.stamp import now_ms
from infctl_daemon.engine.warmup import FEATURES
from infctl_daemon.node.context import NodeContext
from infctl_daemon.node.launch.spawn_request import temporary_of
from infctl_daemon.node.launch.state import Launch
from infctl_daemon.runtime.ticker import next_tick
from infctl_engine.features import marker_path

REPORT_SECONDS = 5.0
RETENTION_MS = 24 * 3600 * 1000
STORE_DEADLINE = 2.0


def report(context: NodeContext, launch: Launch) -> None:
    """Write what the launch's plugin has noted since the last report."""
    pool = launch.spec.pool
    if pool not in context.cluster.pools:
        return
    folder = temporary_of(context, launch.name)
    for feature in FEATURES:
        with contextlib.suppress(OSError):
            use = FeatureUse(feature=feature, at_ms=marker_path(folder, feature).lstat().st_mtime * 1000)
            if use != launch.reported_features.get(feature):
                launch.reported_features[feature] = use
                context.status.set(context.keys.pool_features(pool) + feature, encode(use))


async def keep_reporting(context: NodeContext, launch: Launch) -> None:
    while True:
        await next_tick(REPORT_SECONDS)
        report(context, launch)


async def read_recent(context: NodeContext, pool: str) -> frozenset[str]:
    """Return the features that the pool served in the last day, or none if the store does not say."""
    try:
        listing = await context.store.range(context.keys.pool_features(pool), timeout=STORE_DEADLINE)
        uses = [decode(FeatureUse, kv.value) for kv in listing.kvs]
    except StoreError, BadRecord:
        return frozenset()
    return frozenset(use.feature for use in uses if now_ms() - use.at_ms < RETENTION_MS)

"""Tells Prometheus which hosts a cluster from `infctl cluster init` has, and when this one last saved a snapshot.

Only control hosts do, so that the traffic and the series grow no faster than the cluster. A host is listed from the
end of its join until it is deleted, whether or not it runs. A store outage changes nothing (R5).
"""

import asyncio
import contextlib
from typing import Any

from infctl.config.default_ports import ADMIN_PORT, NODE_PORT
from infctl.config.host_address import in_url
from infctl.domain.errors import StoreDenied, StoreError
from infctl.ports.store import Store
from infctl.store.codec import BadRecord, decode
from infctl.store.keys import Keys
from infctl.store.records.access import CONTROL, Identity
from infctl_daemon.node import metrics
from infctl_daemon.node.api.errors import ApiError
from infctl_daemon.runtime.metrics import Metric, Rows

POLL_SECONDS = 15.0  # a common scrape interval, and far below the minutes for which the alerts wait
NODE_JOB = "infctl-node"
GATEWAY_JOB = "infctl-gateway"


class ScrapeTargets:
    def __init__(self, store: Store, keys: Keys, node: str) -> None:
        self._store = store
        self._keys = keys
        self._node = node
        self._hosts: list[Identity] | None = None  # None: never read, as on any host but a control host

    async def run(self) -> None:
        while True:
            with contextlib.suppress(StoreError, BadRecord):
                await self.refresh()
            await asyncio.sleep(POLL_SECONDS)

    async def refresh(self) -> None:
        """Raises StoreError or BadRecord."""
        prefix = f"{self._keys.identities}node/"
        try:
            own = await self._store.get(prefix + self._node)
            if own is None or decode(Identity, own.value).kind != CONTROL:
                return
            listing = await self._store.range(prefix)
        except StoreDenied:
            if self._hosts:  # this host was deleted, and its list would never lose a host again
                self._hosts = []
            raise
        hosts = []
        for kv in listing.kvs:
            with contextlib.suppress(BadRecord):  # `doctor` reports it
                hosts.append(decode(Identity, kv.value))
        self._hosts = [host for host in hosts if host.report and not host.is_removed]

    def _list_targets(self) -> list[tuple[str, str, str]]:
        """Return the node, the job and the address of each. The records with the real ports expire with a dead host."""
        targets = []
        for host in self._hosts or ():
            targets.append((host.name, NODE_JOB, f"{in_url(host.address)}:{NODE_PORT}"))
            if host.kind == CONTROL:
                targets.append((host.name, GATEWAY_JOB, f"{in_url(host.address)}:{ADMIN_PORT}"))
        return targets

    def build_groups(self) -> list[dict[str, Any]]:
        """Return the answer for Prometheus's HTTP service discovery. Raises ApiError, on which it keeps its list."""
        if self._hosts is None:
            raise ApiError(503, "unavailable", "only a control host lists targets, once it has read them from etcd")
        return [
            {"targets": [address], "labels": {"job": job, "__meta_infctl_node": node}}
            for node, job, address in self._list_targets()
        ]

    def build_rows(self) -> dict[Metric, Rows]:
        rows: dict[Metric, Rows] = {
            metrics.TARGETS: {(node, address): 1 for node, _, address in self._list_targets()},
            metrics.LAST_SNAPSHOT: {},
            metrics.SNAPSHOT_INTERVAL: {},
        }
        for host in self._hosts or ():
            if host.name == self._node and host.report and host.report.snapshot_seconds:
                rows[metrics.LAST_SNAPSHOT] = {(): round(host.report.snapshot_at, 3)}
                rows[metrics.SNAPSHOT_INTERVAL] = {(): host.report.snapshot_seconds}
        return rows

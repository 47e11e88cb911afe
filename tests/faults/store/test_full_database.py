"""A dead endpoint is removed even when etcd is over its quota (NOSPACE)."""

from pathlib import Path
from typing import Any

import pytest

from infctl.adapters.etcd_binary import EtcdBinary
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, FaultNotice, GroupSpec, NodeLease, Secret
from infctl_daemon.node.cluster.leases import SpareLease
from infctl_daemon.node.cluster.transactions import GroupTransactions, Registration
from tests.support.store.etcd import BINARIES, fill, live_cluster, live_etcd, store_on

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]
KEYS = Keys()


@pytest.mark.parametrize(
    ("members", "binary"), [(live_etcd, BINARIES[0]), (live_cluster, BINARIES[-1])], ids=["one-member", "three-members"]
)
async def test_the_dead_endpoint_leaves_a_full_database(
    binary: EtcdBinary, members: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """etcd over its quota refuses transactions with compares; a lone delete passes, on any member."""
    monkeypatch.setattr("infctl.adapters.etcd_binary.QUOTA_BYTES", 4 << 20)
    async with members(binary, tmp_path) as etcd, store_on(*etcd.endpoints) as store:
        lease = (await store.grant(60)).id
        await store.put(KEYS.node_lease("n1"), encode(NodeLease(node="n1", boot_id="b", incarnation="i")), lease=lease)
        claims = GroupTransactions(store, KEYS, "n1", SpareLease(store))
        spec = GroupSpec(name="a", pool="p", node="n1", model_path="/m", max_running=1, max_queued=1)
        registration = await claims.claim_launch(spec, 0, lease)
        assert isinstance(registration, Registration)
        endpoint = EndpointRecord(
            group="a",
            pool="p",
            node="n1",
            generation=registration.generation,
            launch=registration.launch,
            url="http://127.0.0.1:1",
            model="m",
            revision="r",
            tokenizer="",
            tokenizer_digest="",
            context_length=1,
            vocab_size=1,
            max_running=1,
            max_queued=1,
        )
        assert await claims.publish(endpoint, Secret(launch=registration.launch, api_key="k"), lease) is None
        await fill(store, "filler/")
        member = store.endpoint

        notice = FaultNotice(
            fault_id="f1", group="a", launch=registration.launch, generation=1, reason="process-exited"
        )
        assert await claims.write_fault(notice)
        assert await store.get(KEYS.endpoint("a")) is None
        assert await store.get(KEYS.secret("a")) is None
        assert store.endpoint == member, "a full member is no dead one"

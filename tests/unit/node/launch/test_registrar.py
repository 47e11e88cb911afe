"""A group that was draining before a daemon restart gets no new requests, even before the store is listed."""

from types import SimpleNamespace
from typing import Any

import pytest

from infctl.domain.group import events as ev
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EndpointRecord, GroupSpec, NodeLease
from infctl.store.records.intents import Hold
from infctl_daemon.engine.identity import ModelIdentity
from infctl_daemon.node.cluster.leases import SpareLease
from infctl_daemon.node.cluster.snapshot import ClusterSnapshot
from infctl_daemon.node.cluster.transactions import GroupTransactions, Registration
from infctl_daemon.node.launch.registrar import Registrar
from tests.support.store.memory_store import MemoryStore

KEYS = Keys("default")
SPEC = GroupSpec(name="a", pool="p", node="n1", model_path="/m", max_running=1, max_queued=1)
MODEL = ModelIdentity("r", "", "", 1, 1, ())


@pytest.mark.parametrize(
    ("held", "before", "listed", "state"),
    [
        ("draining", "draining", False, "draining"),
        ("draining", "ready", False, "ready"),  # the drain has no permit yet
        ("", "draining", False, "ready"),
        ("draining", "draining", True, "ready"),  # the watch has seen the hold lifted
    ],
)
async def test_publish_reads_hold_before_listing(held: str, before: str, listed: bool, state: str) -> None:
    store = MemoryStore()
    lease = (await store.grant(60)).id
    await store.put(KEYS.node_lease("n1"), encode(NodeLease(node="n1", boot_id="b", incarnation="i")), lease=lease)
    transactions = GroupTransactions(store, KEYS, "n1", SpareLease(store))
    claim = await transactions.claim_launch(SPEC, 0, lease)
    assert isinstance(claim, Registration)
    if held:
        await store.put(KEYS.group_hold("a"), encode(Hold(group="a", intent="i", by="group/a", state=held)))
    context: Any = SimpleNamespace(
        node="n1", store=store, keys=KEYS, transactions=transactions, read_api="", advertise="h", lease=lambda: lease,
        cluster=ClusterSnapshot(listed=listed),
    )  # fmt: skip
    launch: Any = SimpleNamespace(
        name=claim.launch, spec=SPEC, pool=SimpleNamespace(model="m"), model=MODEL, api_key="k",
        admin_key="a", routes=[],
        url_at=lambda address: f"http://{address}:1",
        parsers=None, version="", engine=None, bootstrap_port=0, token_limit=1, rank_stopped=False, kv_feed=None,
        capabilities=[], plugin_problem="", task="", kv_identity="", running_limit=0, kv_tokens=0,
        prefix_cache=True, cache_tokens=0, conversation_seconds=30.0, has_store_in_memory=False, cuts_slices=False,
        has_recurrent_state=False,
    )  # fmt: skip

    await Registrar(context, "a").publish(launch, claim.generation, before, lambda: False)
    event = await Registrar(context, "a").publish(launch, claim.generation, "ready", lambda: False)

    assert event == ev.EndpointPublished(claim.launch, claim.generation, "ready")
    kv = await store.get(KEYS.endpoint("a"))
    assert kv is not None and decode(EndpointRecord, kv.value).state == state
    await store.close()

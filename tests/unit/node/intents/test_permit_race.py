"""Releasing a disruption permit does not erase one that another node takes at the same time."""

from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.intents import Disruption, Disruptions
from infctl_daemon.node.intents.disruption_budget import DisruptionBudget
from tests.support.store.racing_store import RacingStore

KEYS = Keys()


async def test_release_keeps_a_concurrent_permit():
    store = RacingStore()
    key = KEYS.disruption("p")
    before = {"a": Disruption(node="n1", intent="i1", at="")}
    added = {"b": Disruption(node="n2", intent="i2", at="")}
    await store.put(key, encode(Disruptions(pool="p", groups=before)))
    store.before_next_write = lambda: store.put(key, encode(Disruptions(pool="p", groups=before | added)))
    await DisruptionBudget(store, KEYS, "n1").release_permit("a", "p", "i1")
    assert decode(Disruptions, (await store.get(key)).value).groups == added

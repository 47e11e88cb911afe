"""Endpoint updates start and stop the migration of a launch's streams."""

from types import SimpleNamespace
from unittest.mock import Mock

import msgspec

from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.gateway.scheduler.moves.migration import Migrator
from infctl_daemon.gateway.streams.registry import StreamRegistry

ENDPOINT = EndpointRecord(
    group="a", pool="p", node="n", generation=1, launch="a-1", url="http://x", model="m", revision="r", tokenizer="t",
    tokenizer_digest="d", context_length=64, vocab_size=9, max_running=1, max_queued=1,
)  # fmt: skip
DRAINING = msgspec.structs.replace(ENDPOINT, state="draining", hand_over_at="2026-01-01T00:00:00Z")


def make_migrator(launches: set[str]) -> Migrator:
    table = SimpleNamespace(record=lambda launch: ENDPOINT if launch in launches else None)
    return Migrator(table, StreamRegistry(table), Mock(), Mock(), Mock(), Mock())


def test_hand_over_lasts_until_the_drain_ends() -> None:
    migrator = make_migrator({"a-1"})
    migrator.endpoint_changed(msgspec.structs.replace(DRAINING, hand_over_at=""))
    assert migrator.draining == {}, "draining alone: streams may finish"
    migrator.endpoint_changed(DRAINING)
    assert migrator.draining == {"a-1": "a"}
    migrator.endpoint_changed(msgspec.structs.replace(DRAINING, hand_over_at=""))
    assert migrator.draining == {"a-1": "a"}, "registered again after a lost lease: it drains on"
    migrator.endpoint_changed(ENDPOINT)
    assert migrator.draining == {}


def test_a_launch_that_is_over_is_forgotten() -> None:
    launches = {"a-1"}
    migrator = make_migrator(launches)
    migrator.endpoint_changed(DRAINING)
    launches.clear()
    migrator.endpoint_changed(msgspec.structs.replace(ENDPOINT, group="b", launch="b-1"))
    assert migrator.draining == {}

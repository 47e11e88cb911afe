"""Endpoint updates start and stop the migration of a launch's streams."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import msgspec

from infctl.store.records import EndpointRecord
from infctl_daemon.gateway.scheduler.migration import Migrator
from infctl_daemon.gateway.streams.registry import StreamRegistry

ENDPOINT = EndpointRecord(
    group="a", pool="p", node="n", generation=1, launch="a-1", url="http://x", model="m", revision="r", tokenizer="t",
    tokenizer_digest="d", context_length=64, vocab_size=9, max_running=1, max_queued=1,
)  # fmt: skip
DRAINING = msgspec.structs.replace(ENDPOINT, state="draining", hand_over_at="2026-01-01T00:00:00Z")


def made(known: set[str]) -> Migrator:
    table = SimpleNamespace(
        record=lambda launch: ENDPOINT if launch in known else None, on_endpoint=None, on_capacity=None
    )
    moves = Migrator(table, StreamRegistry(table), Mock(), Mock(), Mock())
    assert (table.on_endpoint, table.on_capacity) == (moves.endpoint_changed, moves.wake)
    return moves


def test_a_launch_is_left_from_its_hand_over_until_it_is_taken_back() -> None:
    moves = made({"a-1"})
    moves.endpoint_changed(msgspec.structs.replace(DRAINING, hand_over_at=""))
    assert moves.draining == {}, "draining alone: streams may finish"
    moves.endpoint_changed(DRAINING)
    assert moves.draining == {"a-1": "a"}
    moves.endpoint_changed(msgspec.structs.replace(DRAINING, hand_over_at=""))
    assert moves.draining == {"a-1": "a"}, "registered again after a lost lease: it drains on"
    moves.endpoint_changed(ENDPOINT)
    assert moves.draining == {}


def test_a_launch_that_is_over_is_forgotten() -> None:
    known = {"a-1"}
    moves = made(known)
    moves.endpoint_changed(DRAINING)
    known.clear()
    moves.endpoint_changed(msgspec.structs.replace(ENDPOINT, group="b", launch="b-1"))
    assert moves.draining == {}

"""Which launches publish KV events to their daemon."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from infctl.store.records.cluster import GroupSpec, PoolSpec
from infctl_daemon.engine.kv_events import should_publish, sockets

SPEC = GroupSpec(name="a", pool="p", node="n", model_path="/m", max_running=8, max_queued=8)
POOL = PoolSpec(name="p", model="m")
PATHS = sockets(Path("/run/infctl/node"), "a-1", 2)


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, True),
        ({"role": "prefill", "engine_args": ["--kv-cache-dtype", "fp8"]}, True),
        ({"role": "decode"}, False),
        ({"engine_args": ["--kv-events-config", "{}"]}, False),
        ({"engine_args": ["--kv-events={}"]}, False),
        ({"engine_args": ["--disable-radix-cache"]}, False),
    ],
)
def test_events_depend_on_role_and_flags(change, expected):
    assert should_publish(replace(SPEC, **change), POOL, ["kv_events"], PATHS) is expected


def test_events_depend_on_routing_version_and_path():
    assert not should_publish(SPEC, replace(POOL, routing="least-loaded"), ["kv_events"], PATHS)
    assert not should_publish(SPEC, POOL, (), PATHS)
    assert not should_publish(SPEC, POOL, ["kv_events"], sockets(Path("/long" * 20), "a-1", 1))

"""Replaying the recorded events of a killed rank gives the effects that the gateway and daemon executed."""

import asyncio
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

from infctl.domain.group import health
from infctl.domain.group import machine as group
from infctl.domain.group.events import GroupEvent
from infctl.domain.group.health_events import HealthEvent
from infctl.domain.request import machine as request
from infctl.domain.request.events import RequestEvent
from infctl_daemon.runtime.recorder import to_wire
from tests.support.clients.stream_client import Seen, body, until, watch
from tests.support.clusters.cluster import running
from tests.support.inputs.recorded_steps import from_wire

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

MACHINES: dict[str, tuple[type, Any, Any]] = {
    "request": (request.Request, RequestEvent, request.step),
    "group": (group.Group, GroupEvent, group.step),
    "health": (health.Health, HealthEvent, health.step),
}


def replay(lines: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """The effects in order. Fails where a step decides otherwise than the record says it was carried out."""
    kind, events, step = MACHINES[lines[0]["machine"]]
    state = from_wire((kind,), lines[0]["initial"])
    all_effects: list[dict[str, Any]] = []
    for line in lines[1:]:
        if "initial" in line:
            state = from_wire((kind,), line["initial"])
            continue
        state, effects = step(state, from_wire(get_args(events), line["event"]), line["now"])
        replayed = msgspec.json.decode(msgspec.json.encode([to_wire(e) for e in effects]))
        assert replayed == line["effects"], line["event"]
        all_effects += replayed
    return all_effects


TOKENS = 300  # six seconds: it is still in its middle when a machine that stood still gets to the kill


async def test_a_killed_rank_replays_in_daemon_and_gateway(tmp_path: Path) -> None:
    async with running(tmp_path, sim=("--sim-decode-seconds", "0.02"), record=True) as cluster:
        seen = Seen()
        rank = await cluster.rank("a", 1)
        task = asyncio.create_task(watch(cluster.url, body(tokens=TOKENS), seen, group="a"))
        await until(lambda: len(seen.ids) >= 40, 20, "40 tokens")
        rank.kill()
        await task
        assert seen.broken == [] and len(seen.ids) == TOKENS
        await cluster.ready("a", above=1)
    records: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for file in cluster.record_dir.glob("*.jsonl"):
        for raw in file.read_bytes().splitlines():
            line = msgspec.json.decode(raw)
            records.setdefault((line["machine"], line["key"]), []).append(line)
    assert {key for key in records if key[0] == "group"} == {("group", "a"), ("group", "b")}
    replayed = {key: replay(lines) for key, lines in records.items()}

    stream = replayed["request", seen.stream]
    kinds = [effect["type"] for effect in stream]
    assert sum(e["count"] for e in stream if e["type"] == "Deliver") == TOKENS
    assert kinds.count("Dispatch") == 3, "the replay finds its target, and is sent in that target's next round"
    assert kinds.count("Finish") == 1
    moved = kinds.index("Dispatch", kinds.index("Deliver"))
    assert kinds[moved + 1] == "AbortAttempt", "the new attempt is routed before anything else is done"
    assert [e["base"] for e in stream if e["type"] == "Dispatch"][1] >= 40

    owner = [effect["type"] for effect in replayed["group", "a"]]
    assert owner.count("KillLaunch") == 1 and owner[owner.index("KillLaunch") + 1] == "WriteFault"

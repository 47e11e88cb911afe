"""Replaying the recorded events of a real run gives the effects that the daemon executed (R10)."""

import os
import signal
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

from infctl.domain.group.events import GroupEvent
from infctl.domain.group.health import Health
from infctl.domain.group.health import step as judge
from infctl.domain.group.health_events import HealthEvent
from infctl.domain.group.machine import Group, Phase, step
from infctl_daemon.runtime.recorder import to_wire
from tests.support.clusters.noded import CALM, node_cluster
from tests.support.inputs.recorded_steps import from_wire

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]


def replay(lines: list[dict[str, Any]]) -> tuple[Group, list[str]]:
    """The last state, and the effects in order. Fails where the replay decides otherwise than the record."""
    group: Group | None = None
    effect_types: list[str] = []
    for line in lines:
        if "initial" in line:
            group = from_wire((Group,), line["initial"])
            continue
        assert group is not None
        event = from_wire(get_args(GroupEvent), line["event"])
        group, effects = step(group, event, line["now"])
        replayed = msgspec.json.decode(msgspec.json.encode([to_wire(e) for e in effects]))
        assert replayed == line["effects"], f"{line['event']} in {group.phase}"
        effect_types += [e["type"] for e in replayed]
    assert group is not None
    return group, effect_types


def replay_health(lines: list[dict[str, Any]]) -> set[str]:
    """The kinds of effects. Fails where the replay decides otherwise than the record."""
    health: Health | None = None
    effect_types: set[str] = set()
    for line in lines:
        if "initial" in line:
            health = from_wire((Health,), line["initial"])
            continue
        assert health is not None
        health, effects = judge(health, from_wire(get_args(HealthEvent), line["event"]), line["now"])
        replayed = msgspec.json.decode(msgspec.json.encode([to_wire(e) for e in effects]))
        assert replayed == line["effects"], line["event"]
        effect_types |= {e["type"] for e in replayed}
    return effect_types


async def test_recording_replays_to_same_effects(tmp_path: Path) -> None:
    async with node_cluster(tmp_path, limits=CALM) as cluster:
        await cluster.apply(cluster.spec())
        first = await cluster.ready()
        os.kill(cluster.noded.pid("a", "scheduler_TP1"), signal.SIGKILL)
        await cluster.ready(not_launch=first.launch)
        cluster.noded.signal(signal.SIGTERM)
        assert await cluster.noded.ended() == 0
        files = list(cluster.noded.record.glob("*.jsonl"))

    assert len(files) == 1
    lines = [msgspec.json.decode(line) for line in files[0].read_bytes().splitlines()]
    group, effect_types = replay([line for line in lines if (line["machine"], line["key"]) == ("group", "a")])
    assert group.phase is Phase.IDLE
    assert effect_types.count("SpawnLaunch") == 2
    assert effect_types.count("PublishEndpoint") == 2
    assert effect_types.count("KillLaunch") == 1
    assert effect_types.count("StopLaunch") == 1
    assert effect_types.count("WriteFault") == 2
    health_effects = replay_health([line for line in lines if line["machine"] == "health"])
    assert {"Ask", "Wait"} <= health_effects
    kill = effect_types.index("KillLaunch")
    assert effect_types[kill + 1] == "WriteFault", "kill and notice leave in one step"

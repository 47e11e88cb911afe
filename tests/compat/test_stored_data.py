"""Everything that a release wrote opens whole: no value is lost or changed by reading it."""

import json
import shutil
import time
from fnmatch import fnmatch
from typing import get_args

import msgspec
import pytest

from infctl.domain.group import health
from infctl.domain.group import machine as group
from infctl.domain.group.events import GroupEvent
from infctl.domain.group.health_events import HealthEvent
from infctl.domain.operations import drain
from infctl.domain.operations.drain_events import DrainEvent
from infctl.domain.request import machine as request
from infctl.domain.request.events import RequestEvent
from infctl.store import notifications
from infctl.store.codec import Record, decode
from infctl.store.records import cluster, controller, gateways, intents, streams, tools
from infctl_daemon.gateway.routing.snapshot import SnapshotFile
from infctl_daemon.proc import exit_records
from infctl_daemon.proc.state_file import StateFile
from infctl_daemon.runtime.recorder import to_wire
from tests.compat.release import TODAY, lost, python
from tests.support.inputs.recorded_steps import from_wire

RECORDS = {
    "disruptions/*": intents.Disruptions,
    "endpoints/*": cluster.EndpointRecord,
    "events/*": cluster.EventRecord,
    "faults/*": cluster.FaultNotice,
    "gateways/*": gateways.GatewayRecord,
    "groups/*/generation": cluster.Generation,
    "groups/*/hold": intents.Hold,
    "groups/*/launches/*": cluster.LaunchRecord,
    "groups/*/spec": cluster.GroupSpec,
    "groups/*/status": cluster.GroupStatus,
    "idem/*": streams.IdemRecord,
    "intents/*/status/*": intents.IntentStatus,
    "intents/*": intents.Intent,
    "nodes/*/history": Record,
    "nodes/*/lease": cluster.NodeLease,
    "nodes/@controller/leader": controller.Leader,
    "nodes/*/notification": notifications.Notification,
    "nodes/*/status": cluster.NodeStatus,
    "pools/*/answer": cluster.KnownAnswer,
    "pools/*/spec": cluster.PoolSpec,
    "prompts/*": streams.PromptRecord,
    "responses/@index.*": streams.Charge,
    "responses/*/deleted": Record,
    "responses/*": streams.ResponseRecord,
    "secrets/*": cluster.Secret,
    "streams/*": cluster.StreamRecord,
    "tokens/*": streams.ListedSegment,
    "tool-data/*": tools.ToolData,
    "tools/calls/*/record": tools.ToolRecord,
    "tools/counts/*": Record,
}
MACHINES = {
    "request": (request.Request, RequestEvent, request.step),
    "group": (group.Group, GroupEvent, group.step),
    "drain": (drain.Drain, DrainEvent, drain.step),
    "health": (health.Health, HealthEvent, health.step),
}
SENTENCES = {"[].message", "[].evidence", "[].why"}  # of effects: text for people may be reworded
# Working values of the rule that ADR 12 replaced. Recordings that have them open, and they are ignored.
RETIRED = {("0.1.0", "health"): {".answered", ".second", ".progress.busy", ".progress.longest", ".busy"}}
# Working values of earlier rules for crash blame, which nothing reads. Records that have them open.
UNREAD = {cluster.StreamRecord: {".ends", ".said"}, gateways.GatewayRecord: {".reserved_groups", ".trials"}}


def to_json(value):
    return json.loads(msgspec.json.encode(value))


def infctl(home, *argv):
    return python(TODAY, home, "-m", "infctl.cli.entry", *argv)


def test_etcd_records(release):
    for key, written in release.fixture("etcd.json").items():
        kind = next(kind for pattern, kind in RECORDS.items() if fnmatch(key, pattern))
        read = to_json(decode(kind, json.dumps(written).encode()))
        assert set(lost(written, read)) <= UNREAD.get(kind, set()), key


def test_node_state_files(release):
    state = StateFile(release.fixtures / "node")
    assert state.groups() == ["a", "b"]
    for name in state.groups():
        assert lost(release.fixture(f"node/groups/{name}.json"), to_json(state.read(name))) == []
    assert lost(release.fixture("node/node.json"), to_json(state.node)) == []
    exits = exit_records.read(release.fixtures / "node", "b")
    assert [record.reason for record in exits] == ["drained", "process-exited"]
    for record in exits:
        assert lost(release.fixture(f"node/ended/b/{record.launch}.json"), to_json(record)) == []


def test_routing_snapshot(release, tmp_path):
    written = release.fixture("gateway/gw1.snapshot.json") | {"taken_ms": time.time() * 1000}
    file = tmp_path / "snapshot.json"
    file.touch(0o600)
    file.write_text(json.dumps(written))
    assert lost(written, to_json(SnapshotFile(file, "default", 900).read())) == []


def test_drill_report(release, tmp_path):
    shutil.copytree(release.fixtures / "drills", tmp_path / ".local" / "state" / "infctl" / "drills")
    (written,) = (release.fixtures / "drills").iterdir()
    (report,) = json.loads(infctl(tmp_path, "drill", "report", "-o", "json"))["items"]
    assert lost(release.fixture(written), report) == []


def test_dashboard_recording(release, tmp_path):
    screen = infctl(
        tmp_path, "dashboard", "--replay", release.fixtures / "dashboard.jsonl", "--once", "--view", "groups"
    )
    rows = {words[0]: words for line in screen.splitlines() if (words := line.lstrip("> ").split())}
    assert {"tiny", "n1", "Ready"} <= set(rows["a"]), screen
    assert {"tiny", "n1", "Drained"} <= set(rows["b"]), screen


@pytest.mark.parametrize("machine", MACHINES)
def test_decision_recording(release, machine):
    """Replay what INFCTL_RECORD wrote."""
    kind, events, step = MACHINES[machine]
    lines = map(json.loads, (release.fixtures / "decisions.jsonl").read_text().splitlines())
    retired = RETIRED.get((release.version, machine), set())
    steps = 0
    for line in (line for line in lines if line["machine"] == machine):
        if "initial" in line:
            state = from_wire((kind,), line["initial"])
            assert set(lost(line["initial"], to_json(to_wire(state)))) <= retired
            continue
        event = from_wire(get_args(events), line["event"])
        assert set(lost(line["event"], to_json(to_wire(event)))) <= retired
        state, effects = step(state, event, line["now"])
        assert set(lost(line["effects"], to_json([to_wire(effect) for effect in effects]))) <= SENTENCES, line
        steps += 1
    assert steps >= 3

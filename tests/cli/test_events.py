"""`infctl events`: filters and the audit log."""

import asyncio
import json
import re

import pytest

from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import EventRecord
from infctl.store.records.intents import Intent, IntentStatus
from infctl.store.stamp import now_ms, text_of
from tests.support.processes.command import Run
from tests.support.store.etcd import store_on

KEYS = Keys("deeds")


@pytest.fixture(scope="module")
def audited_cluster(endpoint: str) -> str:
    """Four deeds: a drain that is done, one under way, a cordon with event and intent, and an apply without one."""
    ago = [text_of(now_ms() - seconds * 1000.0) for seconds in (7200, 3000, 2500, 2000, 600)]

    async def write() -> None:
        async with store_on(endpoint) as store:
            for n, (kind, target, state) in enumerate(
                [("drain", "node/n1", "done"), ("drain", "group/a", "running"), ("cordon", "node/n2", "done")]
            ):
                intent = Intent(intent=f"i{n}", kind=kind, target=target, actor="amy@ops", reason="fan", at=ago[n])
                await store.put(KEYS.intent(f"i{n}"), encode(intent))
                status = IntentStatus(intent=f"i{n}", executor="node/n1", state=state, outcome="", message="2 moved")
                await store.put(KEYS.intent_status(f"i{n}", "n1"), encode(status))
            for n, (at, kind, subject, actor, fault) in enumerate([
                (ago[2], "node.cordoned", "node/n2", "amy@ops", ""), (ago[3], "spec.created", "group/b", "bob@ops", ""),
                (ago[3], "launch.failed", "group/a", "node/n1", "f1"),
                (ago[4], "stream.migrating", "stream/r", "gateway/g", "f1"),
                (ago[4], "group.stopped", "group/c", "node/n1", ""),
            ]):  # fmt: skip
                event = EventRecord(at=at, kind=kind, subject=subject, actor=actor, fault_id=fault, message="m")
                await store.put(KEYS.event(f"e{n}"), encode(event))

    asyncio.run(write())
    return KEYS.cluster


def test_audit_log_lists_each_action_once_with_its_outcome(infctl: Run, audited_cluster: str) -> None:
    process = infctl("events", "--audit", "--no-headers", INFCTL_CLUSTER=audited_cluster)
    rows = [re.split(r" {2,}", line)[1:] for line in process.stdout.splitlines()]
    assert (process.returncode, process.stderr) == (0, "")
    assert rows == [
        ["amy@ops", "drain", "node/n1", "done", "fan: 2 moved"],
        ["amy@ops", "drain", "group/a", "in progress", "fan: 2 moved"],
        ["amy@ops", "cordon", "node/n2", "done", "fan: 2 moved"],
        ["bob@ops", "spec.created", "group/b", "done", "m"],
    ]
    recent = json.loads(
        infctl("events", "--audit", "--since", "1h", "-o", "json", INFCTL_CLUSTER=audited_cluster).stdout
    )
    assert [action["metadata"]["name"] for action in recent["items"]] == ["i1", "i2", "e1"]
    for_node = infctl("events", "--audit", "--for", "node/n2", "-o", "name", INFCTL_CLUSTER=audited_cluster)
    assert for_node.stdout == "i2\n"


def test_events_by_fault_by_subject_and_by_age(infctl: Run, audited_cluster: str) -> None:
    for words, names in (
        (("--fault", "f1"), "event/e2\nevent/e3\n"),
        (("--for", "group/a"), "event/e2\n"),
        (("--for", "node/n1"), "event/e2\nevent/e4\n"),
        (("--since", "20m"), "event/e3\nevent/e4\n"),
        (("--since", "20m", "--fault", "f1"), "event/e3\n"),
    ):
        process = infctl("events", *words, "-o", "name", INFCTL_CLUSTER=audited_cluster)
        assert (process.returncode, process.stdout, process.stderr) == (0, names, ""), words

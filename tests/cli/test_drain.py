"""`drain`, `restart` and `cordon`: validation before any write, and the printed plan."""

import asyncio
import json

import pytest

from infctl.cli.multi_target import run_each
from infctl.domain.errors import InfctlError, PartialFailure
from infctl.store.codec import decode, encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import NodeStatus
from infctl.store.records.intents import Intent, IntentStatus
from tests.support.processes.command import Run
from tests.support.store.etcd import store_on

CLUSTER_ENV = {"INFCTL_CLUSTER": "golden"}


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (("drain", "group/a"), 2, "pass --yes"),
        (("restart", "group/a"), 2, "pass --yes"),
        (("drain", "group/nobody", "--yes"), 5, "group/nobody not found"),
        (("restart", "group/a", "group/nobody", "--yes"), 5, "group/nobody not found"),
        (("drain", "node/nobody", "--yes"), 5, "node/nobody not found"),
        (("undrain", "group/nobody"), 5, "group/nobody not found"),
        (("drain", "gateway/nobody", "--yes"), 5, "gateway/nobody not found"),
        (("undrain", "gateway/nobody"), 5, "gateway/nobody not found"),
        (("cordon", "node/nobody"), 5, "node/nobody not found"),
        (("drain", "a", "--yes"), 2, "is not an address"),
        (("drain", "pool/p", "--yes"), 2, "is not an address"),
        (("restart", "node/n1", "--yes"), 2, "is not an address"),
        (("cordon", "group/a"), 2, "is not an address"),
        (("drain", "group/a", "--yes", "--deadline", "soon"), 2, "90s, 15m or 2h"),
        (("drain", "group/a", "--yes", "--deadline", "0s"), 2, "90s, 15m or 2h"),
    ],
)
def test_invalid_requests_are_rejected(infctl: Run, words: tuple[str, ...], code: int, message: str) -> None:
    process = infctl(*words, **CLUSTER_ENV)
    assert (process.returncode, process.stdout) == (code, "")
    assert message in process.stderr


def test_plan_shows_deadlines_and_blocking_rules(infctl: Run) -> None:
    process = infctl("drain", "group/a", **CLUSTER_ENV)
    first, times, group, *_ = process.stderr.splitlines()
    assert first == "drain group/a: 1 group, no streams in flight"
    assert "SIGTERM" in times and "SIGKILL" in times and "15m00s in total" in times
    assert group == "  group/a: ready, no streams; waits for MinReady: pool/p needs 2 ready, 0 would be left"


def test_a_node_with_a_lost_gpu_stays_cordoned_after_a_check(infctl: Run) -> None:
    for node, message in (("n1", "n1 stays cordoned: gpu/gpu-8a3f9d11-0000-0000-0000-000000000002 is lost (xid-79)"),
                       ("n2", "n2 stays cordoned: its daemon is not responding")):  # fmt: skip
        process = infctl("uncordon", f"node/{node}", "--after-check", **CLUSTER_ENV)
        assert (process.returncode, process.stdout) == (6, "")
        assert message in process.stderr


def test_cordon_works_without_a_daemon_and_is_audited(infctl: Run, endpoint: str) -> None:
    keys = Keys("cordon1")
    env = {"INFCTL_CLUSTER": "cordon1"}
    status = NodeStatus(node="n1", cpus=1)

    async def prepare() -> None:
        async with store_on(endpoint) as store:
            await store.put(keys.node_status("n1"), encode(status))

    async def intents() -> list[tuple[str, str, bool]]:
        async with store_on(endpoint) as store:
            kvs = (await store.range(keys.intents)).kvs
        pairs = zip(kvs[::2], kvs[1::2], strict=True)
        return [(decode(Intent, a.value).kind, decode(IntentStatus, b.value).outcome, bool(a.lease)) for a, b in pairs]

    asyncio.run(prepare())
    assert infctl("cordon", "node/n1", "-m", "fan", **env).stdout == "node/n1 cordoned\n"
    assert infctl("cordon", "node/n1", **env).stdout == "node/n1 already cordoned\n"
    (node,) = json.loads(infctl("get", "nodes", "-o", "json", **env).stdout)["items"]
    assert (node["spec"]["cordoned"], node["spec"]["reason"]) == (True, "fan")
    assert "node.cordoned" in infctl("get", "events", "--for", "node/n1", **env).stdout
    assert infctl("uncordon", "node/n1", **env).stdout == "node/n1 uncordoned\n"
    assert infctl("uncordon", "node/n1", **env).stdout == "node/n1 was not cordoned\n"
    assert asyncio.run(intents()) == [("cordon", "cordoned", True), ("uncordon", "uncordoned", True)]


async def test_an_unreadable_node_spec_is_replaced(infctl: Run, endpoint: str) -> None:
    keys = Keys("cordon2")
    async with store_on(endpoint) as store:
        await store.put(keys.node_status("n1"), encode(NodeStatus(node="n1")))
        await store.put(keys.node_spec("n1"), b"not json")
    assert infctl("uncordon", "node/n1", INFCTL_CLUSTER="cordon2").stdout == "node/n1 uncordoned\n"


async def test_a_failed_restart_leaves_the_remaining_groups_alone() -> None:
    tried = []

    async def restart(target: str) -> None:
        tried.append(target)
        if target == "group/b":
            raise InfctlError("group/b: the restart failed")

    with pytest.raises(PartialFailure, match="group/c: not attempted"):
        await run_each(["group/a", "group/b", "group/c"], restart, stop_on=InfctlError)
    assert tried == ["group/a", "group/b"]

"""When `infctl doctor` calls a pool failed, degraded or fine, and which cause it gives."""

import pytest
from msgspec.structs import replace

from infctl.store.records.cluster import (
    EndpointRecord,
    GroupSpec,
    GroupStatus,
    NodeLease,
    NodeStatus,
    PoolSpec,
    RoleSpec,
)
from infctl.store.records.controller import Leader, PoolStatus, RoleStatus
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.intents import Hold, Intent, IntentStatus
from infctl.view.doctor.component_checks import check_operations
from infctl.view.doctor.serving_checks import check_serving
from infctl.view.state.snapshot import Snapshot
from tests.support.doctor import format_check

GROUP = GroupSpec(name="a", pool="p", node="n", model_path="/m", max_running=1, max_queued=1)
GATEWAY = GatewayRecord(gateway="g", incarnation="1", url="")
ENDPOINT = EndpointRecord(
    group="a", pool="p", node="n", generation=1, launch="a-1", url="", model="m", revision="", tokenizer="",
    tokenizer_digest="", context_length=1, vocab_size=1, max_running=1, max_queued=1,
)  # fmt: skip
READY = {"endpoints": {"a": ENDPOINT}}


def status(phase, **fields):
    return {"group_status": {"a": GroupStatus(group="a", node="n", phase=phase, **fields)}}


def replicas(count, stable="", **fields):
    roles = {"unified": RoleStatus(desired=count, **fields)}
    return {
        "groups": {},
        "pools": {"p": PoolSpec(name="p", model="m", roles={"unified": RoleSpec(replicas=count, template=GROUP)})},
        "pool_status": {"p": PoolStatus(pool="p", state="progressing", stable=stable, roles=roles)},
    }


@pytest.mark.parametrize(
    ("records", "answer", "text"),
    [
        (READY, "ok", "serves: 1 of 1"),
        (replicas(0), "ok", "scaled to zero"),
        (replicas(1), "warn", "is starting"),
        (status("loading"), "warn", "is starting: group/a is loading"),
        (READY | {"groups": {"a": GROUP, "b": replace(GROUP, node="lost")}}, "warn", "degraded: 1 of 2"),
        (status("loading", restarts=3), "bad", "in restart 3"),
        (status("backoff", reason="out-of-memory"), "bad", "waits to restart: out-of-memory"),
        (status("idle", message="waiting: node/n is cordoned"), "bad", "cordoned"),
        (status("failed", reason="hang") | {"node_leases": {}}, "bad", "node/n, which is not responding"),
        ({"holds": {"a": Hold(group="a", intent="i", by="node/n", state="drained")}}, "bad", "infctl undrain node/n"),
        (replicas(1, stable="abc"), "bad", "does not serve"),
        (replicas(1, unplaced=1, why_unplaced={"n": "no free GPU"}), "bad", "no free GPU"),
        (replicas(1) | {"leaders": {}}, "bad", "no node daemon leads"),
        (READY | {"groups": {"a": replace(GROUP, role="decode")}}, "bad", "only decode groups"),
        (READY | {"gateways": {}}, "bad", "no gateway is running"),
        (READY | {"gateways": {"g": replace(GATEWAY, drained=True)}}, "bad", "every gateway is drained"),
        (READY | {"gateways": {"g": replace(GATEWAY, avoided={"a-1": "refused"})}}, "bad", "every gateway: refused"),
        (READY | {"gateways": {"g": replace(GATEWAY, avoided={"a-1": "refused"}), "h": GATEWAY}}, "ok", "serves"),
    ],
)
def test_pool(records, answer, text):
    base = {
        "pools": {"p": PoolSpec(name="p", model="m")},
        "groups": {"a": GROUP},
        "gateways": {"g": GATEWAY},
        "leaders": {"@controller": Leader(node="n")},
        "node_leases": {"n": NodeLease(node="n", boot_id="", incarnation="")},
    }
    check = next(check_serving(Snapshot(**base | records)))
    assert check.answer == answer
    assert text in format_check(check)


def test_operation_waits_for_its_lost_daemon():
    snapshot = Snapshot(
        node_status={"n": NodeStatus(node="n")},
        intents={"i": Intent(intent="i", kind="drain", target="group/a")},
        intent_status={("i", "n"): IntentStatus(intent="i", executor="node/n", state="running")},
    )
    (check,) = check_operations(snapshot, 1.0)
    assert check.message == "the drain of group/a waits for node/n, which is not responding"

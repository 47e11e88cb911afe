"""`infctl doctor` reports each problem with its fix, and raises no false alarms."""

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from infctl.adapters.etcd_binary import QUOTA_BYTES
from infctl.ports.store import StoreStatus
from infctl.store.records.cluster import Drain, EndpointRecord, Generation, GroupSpec, NodeLease, PoolSpec, StreamRecord
from infctl.store.records.gateways import GatewayRecord
from infctl.store.records.intents import Hold, Intent
from infctl.store.stamp import text_of
from infctl.view.doctor.cluster_report import Check, worst
from infctl.view.doctor.state_checks import (
    ClockSample,
    LeaseSample,
    check_clocks,
    check_leases,
    check_orphans,
    check_stale,
    check_timers,
    check_versions,
    gateway_clocks,
)
from infctl.view.doctor.store_checks import (
    CertificateExpiry,
    MemberProbe,
    check_alarms,
    check_certificates,
    check_members,
    check_roles,
    list_leaking_versions,
)
from infctl.view.state.snapshot import Snapshot

HEALTHY = StoreStatus(
    "3.5.21", cluster_id=7, member_id=1, leader=1, revision=9, db_size=1 << 20, db_size_in_use=1 << 19
)
NOW = 1_800_000_000_000.0


def results_of(checks: list[Check]) -> dict[str, str]:
    return {check.check: f"{check.answer}: {check.message}" for check in checks}


def probes_of(*statuses: StoreStatus, took: float = 1.0) -> list[MemberProbe]:
    return [MemberProbe(f"e{i}:2379", status, took) for i, status in enumerate(statuses)]


def test_three_healthy_members_pass() -> None:
    checks = list(check_members(probes_of(HEALTHY, HEALTHY, HEALTHY), 3))
    assert worst(checks) == "ok"
    assert results_of(checks)["space"] == "ok: 1 MiB of 2048 (default quota)"


@pytest.mark.parametrize(
    ("probes", "members", "check", "expected"),
    [
        (probes_of(replace(HEALTHY, leader=0)), 0, "leader", "bad: etcd has no leader"),
        (probes_of(HEALTHY, replace(HEALTHY, cluster_id=8)), 3, "leader", "bad: the endpoints belong to 2 different"),
        (probes_of(HEALTHY), 1, "leader", "warn: etcd has a single member"),
        (probes_of(HEALTHY), 4, "leader", "warn: 4 members tolerate no more failures than 3"),
        (probes_of(HEALTHY, took=400.0), 3, "etcd", "warn: 1 of 1 endpoints respond, the slowest in 400 ms"),
        (probes_of(HEALTHY, took=2000.0), 3, "etcd", "bad: "),
        (probes_of(replace(HEALTHY, version="3.4.23")), 3, "etcd version", "warn: etcd 3.4.23: progress responses"),
        (
            probes_of(HEALTHY, replace(HEALTHY, version="3.6.0")),
            3,
            "etcd version",
            "warn: members run 3.5.21 and 3.6.0",
        ),
        (probes_of(replace(HEALTHY, db_size=int(0.7 * QUOTA_BYTES))), 3, "space", "warn: 1434 MiB of 2048"),
        (probes_of(replace(HEALTHY, db_size=90 << 20, quota=100 << 20)), 3, "space", "bad: 90 MiB of 100"),
        ([MemberProbe("e:1", error="refused")], 0, "etcd", "bad: e:1 is not responding: refused"),
    ],
)
def test_etcd_problem_has_message_and_hint(probes: list[MemberProbe], members: int, check: str, expected: str) -> None:
    checks = list(check_members(probes, members))
    assert results_of(checks)[check].startswith(expected)
    assert all(c.hint for c in checks if c.answer != "ok")


def test_one_unreachable_member_warns() -> None:
    checks = list(check_members([*probes_of(HEALTHY), MemberProbe("e9:1", error="refused")], 3))
    assert [c.answer for c in checks if c.check == "etcd"] == ["warn", "ok"]


def test_alarms_are_bad() -> None:
    assert (check_alarms([]).answer, check_alarms(["NOSPACE", "NOSPACE"]).message) == ("ok", "etcd has raised NOSPACE")


def test_certificate_expiry_warns_early() -> None:
    now = datetime(2026, 1, 1, tzinfo=UTC)
    ends = {"a": 300, "b": 10, "c": 1, "d": -1}
    expiries = [CertificateExpiry(name, now + timedelta(days=days)) for name, days in ends.items()]
    checks = [(c.answer, c.message) for c in check_certificates(expiries, now)]
    assert checks == [
        ("warn", "b expires at 2026-01-11 00:00 UTC"),
        ("bad", "c expires at 2026-01-02 00:00 UTC"),
        ("bad", "d expired at 2025-12-31 00:00 UTC"),
        ("ok", "1 valid, the first to expire on 2026-10-28"),
    ]


def test_clock_skew_allows_for_uncertainty() -> None:
    assert results_of(list(check_clocks([ClockSample("node/a", 3.0, 1.5)], 2))) == {
        "clocks": "ok: 1 of 2 compared, all within 2 s"
    }
    assert results_of(list(check_clocks([ClockSample("node/a", -9.0, 1.0)], 1))) == {
        "clocks": "warn: node/a is 9 s behind this machine"
    }
    assert worst(check_clocks([ClockSample("node/a", 3600.0, 1.0)], 1)) == "bad"


@pytest.mark.parametrize(("age", "answer"), [(0.0, "ok"), (14.0, "ok"), (60.0, "warn"), (-60.0, "warn")])
def test_gateway_skew_comes_from_record(age: float, answer: str) -> None:
    record = GatewayRecord(gateway="g", incarnation="i", url="u", updated_at=text_of(NOW - age * 1000.0))
    assert worst(check_clocks(gateway_clocks(Snapshot(gateways={"g": record}), NOW), 1)) == answer


def test_leases_that_are_renewed_late_or_are_too_short_are_named() -> None:
    assert worst(check_leases([LeaseSample("node/a", 6, 10)])) == "ok"
    assert results_of(list(check_leases([LeaseSample("node/a", 2, 10)]))) == {
        "leases": "warn: node/a is renewing late: 2 of 10 s left"
    }
    assert worst(check_leases([LeaseSample("node/a", 2, 2)])) == "bad"


def group(name: str, pool: str = "p", node: str = "n", **more: Drain) -> GroupSpec:
    return GroupSpec(name=name, pool=pool, node=node, model_path="/m", max_running=1, max_queued=1, **more)  # type: ignore[arg-type]


def healthy_snapshot() -> Snapshot:
    lease = NodeLease(node="n", boot_id="b", incarnation="i", version="1")
    return Snapshot(node_leases={"n": lease}, pools={"p": PoolSpec(name="p", model="m")}, groups={"a": group("a")})


def test_healthy_cluster_has_no_orphans() -> None:
    checks = [
        *check_stale(healthy_snapshot(), [], NOW),
        *check_orphans(healthy_snapshot()),
        *check_timers(healthy_snapshot()),
        check_versions(healthy_snapshot(), "1"),
    ]
    assert {c.answer for c in checks} == {"ok"}


def test_orphans_and_stale_keys_are_reported() -> None:
    snapshot = healthy_snapshot()
    snapshot.groups |= {"lost": group("lost", node="gone"), "bare": group("bare", pool="none")}
    snapshot.groups["bad"] = group("bad", drain=Drain(hand_over=100.0, deadline=60.0))
    snapshot.holds["old"] = Hold(group="old", intent="i", by="group/old", state="drained")
    snapshot.streams["r1"] = StreamRecord(stream="r1", owner="gone", term=1, attempt=1, state="DECODING")
    snapshot.streams["r2"] = StreamRecord(stream="r2", owner="gone", term=1, attempt=1, state="COMPLETED")
    snapshot.generations["a"] = Generation(generation=5, launch="x")
    snapshot.endpoints["a"] = EndpointRecord(
        **dict.fromkeys(("group", "pool", "node", "launch", "url", "model", "revision", "tokenizer"), "a"),  # type: ignore[arg-type]
        tokenizer_digest="d",
        generation=4,
        context_length=1,
        vocab_size=1,
        max_running=1,  # type: ignore[arg-type]
        max_queued=1,
    )
    snapshot.intents["i1"] = Intent(intent="i1", kind="drain", target="group/a", actor="amy", not_after_ms=NOW - 1)
    snapshot.intents["i2"] = Intent(intent="i2", kind="drain", target="group/b", actor="amy", not_after_ms=NOW + 1)
    messages = [
        c.message for c in (*check_orphans(snapshot), *check_stale(snapshot, ["/k"], NOW), *check_timers(snapshot))
    ]
    assert messages == [
        "no daemon supervises group/lost: the node is not responding",
        "the pool of group/bare does not exist",
        "a drain is still recorded for deleted group/old",
        "the gateway of stream/r1 is gone: gateway/gone",
        "/k has no lease and will never expire",
        "endpoint/a has generation 4, superseded by 5",
        "the drain of group/a requested by amy never started",
        "draining group/bad would send SIGTERM before the handover",
    ]
    assert check_versions(snapshot, "2").message == "1: node/n; 2: this CLI"


def test_viewers_fail_the_check_only_on_an_etcd_that_leaks_watches():
    leaking = ["3.4.45", "3.5.32", "3.6.13", "3.7.0"]
    versions = [*leaking, "3.5.33", "3.6.14", "3.7.1", "3.8.0"]
    probes = [MemberProbe("e", StoreStatus(version, 1, 1, 1, 1, 0, 0, 0)) for version in versions]
    assert list_leaking_versions(probes) == leaking
    (check,) = check_roles(leaking, ["user/amy"])
    assert check.answer == "bad" and "user/amy" in check.message
    assert [*check_roles(leaking, []), *check_roles([], ["user/amy"])] == []

"""Outdated groups, replicas and rollouts look the same in `get`, `describe`, `explain`, `doctor` and the dashboard."""

from typing import Any

import pytest
from msgspec.structs import replace

from infctl.store.records.cluster import Drain, Restart, RoleSpec
from infctl.store.records.controller import ControllerPause, Leader, PoolRevision, PoolStatus, RoleStatus
from infctl.store.records.intents import Hold
from infctl.store.records.kv_store import KvStore
from infctl.store.spec_hash import launch_hash, template_hash
from infctl.view.dashboard.alerts import alerts
from infctl.view.dashboard.intents import intent_lines
from infctl.view.doctor.component_checks import check_operations
from infctl.view.doctor.state_checks import check_orphans, check_pools
from infctl.view.documents.build import documents
from infctl.view.documents.columns import rows
from infctl.view.explain.endpoint import signals
from infctl.view.kinds import Kind
from infctl.view.redact import REDACTED
from infctl.view.state.replicas import is_outdated
from infctl.view.state.snapshot import Snapshot
from tests.unit.view.describe.healthy_group import NOW, healthy_snapshot, page, page_text


def by_hand(**changed: Any) -> Snapshot:
    """Group a is running, and its spec has since been changed like this."""
    snapshot = healthy_snapshot()
    snapshot.group_status["a"] = replace(snapshot.group_status["a"], launch_hash=launch_hash(snapshot.groups["a"], "m"))
    snapshot.groups["a"] = replace(snapshot.groups["a"], **changed)
    return snapshot


def managed(role: RoleStatus | None = None, **status: Any) -> Snapshot:
    """The controller has made group a from the pool's template, and reports this."""
    snapshot = healthy_snapshot()
    template = replace(snapshot.groups["a"], name="", pool="", node="")
    snapshot.pools["p"] = replace(snapshot.pools["p"], roles={"unified": RoleSpec(replicas=1, template=template)})
    made_from = template_hash(snapshot.pools["p"])
    snapshot.groups["a"] = replace(snapshot.groups["a"], template_hash=made_from)
    roles = {"unified": role or RoleStatus(desired=1, groups=1, ready=1, updated=1)}
    snapshot.pool_status["p"] = replace(PoolStatus(pool="p", state="complete", target=made_from, roles=roles), **status)
    snapshot.leaders["@controller"] = Leader(node="n")
    return snapshot


def table(snapshot: Snapshot, kind: Kind) -> dict[str, str]:
    columns, (cells,) = rows(kind, documents(snapshot, kind), NOW, wide=False)
    return {column.title: cell for column, cell in zip(columns, cells, strict=True)}


def findings(snapshot: Snapshot) -> list[tuple[str, str, str, str]]:
    return [(c.check, c.answer, c.message, c.hint) for c in check_pools(snapshot) if c.answer != "ok"]


def commands(snapshot: Snapshot, kind: Kind, name: str) -> list[str]:
    return [step.command for step in page(snapshot, kind, name).next if step.command]


def test_changed_spec_is_outdated_in_all_views() -> None:
    snapshot = by_hand(engine_args=["--new"])
    assert (table(snapshot, Kind.GROUP)["NOTES"], table(snapshot, Kind.POOL)["OUTDATED"]) == ("outdated", "1")
    assert documents(snapshot, Kind.GROUP)[0]["status"]["outdated"] is True
    assert "Spec: outdated" in page_text(page(snapshot, Kind.GROUP, "a"))
    assert commands(snapshot, Kind.GROUP, "a") == commands(snapshot, Kind.POOL, "p") == ["infctl restart group/a"]
    assert findings(snapshot) == [
        ("outdated", "warn", "pool/p: outdated: a runs an older spec", "infctl restart group/a")
    ]
    assert [(a.subject, a.text) for a in alerts(snapshot)] == [("pool/p", "outdated: a runs an older spec")]
    snapshot.groups["b"] = replace(snapshot.groups["a"], name="b")
    snapshot.group_status["b"] = snapshot.group_status["a"]
    assert findings(snapshot)[0][2:] == ("pool/p: outdated: a, b run an older spec", "infctl rollout restart pool/p")


@pytest.mark.parametrize("changed", [{"model": "other"}, {"kv_store": KvStore(path="/kv")}])
def test_settings_of_the_pool_that_need_a_restart(changed: dict[str, Any]) -> None:
    snapshot = by_hand()
    pool = snapshot.pools["p"] = replace(snapshot.pools["p"], **changed)
    assert is_outdated(snapshot, "a")
    snapshot.group_status["a"] = replace(
        snapshot.group_status["a"], launch_hash=launch_hash(snapshot.groups["a"], pool.model, pool.kv_store)
    )
    assert not is_outdated(snapshot, "a")


@pytest.mark.parametrize(
    "changed", [{}, {"restart": Restart(attempts=9)}, {"drain": Drain(deadline=300.0)}, {"env": {"REDACTED": REDACTED}}]
)
def test_immediate_and_unknown_changes_are_not_outdated(changed: dict[str, Any]) -> None:
    snapshot = by_hand(**changed)
    assert (findings(snapshot), page(snapshot, Kind.GROUP, "a").next, "NOTES" in table(snapshot, Kind.GROUP)) == (
        [],
        [],
        False,
    )


def test_a_daemon_that_reports_no_hash_is_not_outdated() -> None:
    snapshot = healthy_snapshot()
    snapshot.groups["a"] = replace(snapshot.groups["a"], engine_args=["--new"])
    assert not is_outdated(snapshot, "a")


def test_a_settled_pool_needs_nothing() -> None:
    snapshot = managed()
    assert [(c.check, c.answer) for c in check_pools(snapshot)] == [
        (check, "ok") for check in ("outdated", "controller", "placement", "rollouts")
    ]
    assert table(snapshot, Kind.POOL).items() >= {"DESIRED": "1", "UPDATED": "1", "ROLLOUT": "complete"}.items()
    assert (table(snapshot, Kind.GROUP)["NOTES"], page(snapshot, Kind.GROUP, "a").next) == ("managed", [])
    assert (alerts(snapshot), intent_lines(snapshot, NOW, 80, 3)) == ([], [])


def test_a_crash_is_no_rollout() -> None:
    history = [PoolRevision(number=1, template_hash="t", roles={}, state="complete")]
    snapshot = managed(RoleStatus(desired=1, groups=1), state="progressing", message="a loads", history=history)
    assert table(snapshot, Kind.POOL).items() >= {"ROLLOUT": "complete", "MESSAGE": "a loads"}.items()
    text = page_text(page(snapshot, Kind.POOL, "p"))
    assert "a loads" in text and "progressing" not in text
    assert [check.message for check in check_operations(snapshot, 0)] == ["pool/p: a loads"]
    assert intent_lines(snapshot, NOW, 80, 3) == []


def test_a_rollout_shows_its_progress_and_its_old_groups() -> None:
    snapshot = managed(
        RoleStatus(desired=1, groups=2, ready=1, updated=1), state="progressing", message="b loads", target="t"
    )
    assert (
        table(snapshot, Kind.POOL).items() >= {"OUTDATED": "1", "ROLLOUT": "progressing", "MESSAGE": "b loads"}.items()
    )
    assert "Rollout: progressing: b loads" in page_text(page(snapshot, Kind.POOL, "p"))
    assert commands(snapshot, Kind.GROUP, "a") == [findings(snapshot)[0][3]] == ["infctl rollout status pool/p"]
    assert intent_lines(snapshot, NOW, 80, 3) == ["rollout pool/p: progressing, 1 of 2 updated, b loads"]


@pytest.mark.parametrize(("state", "outdated"), [("complete", True), ("reverted", False)])
def test_a_template_that_the_controller_has_not_seen(state: str, outdated: bool) -> None:
    snapshot = managed(state=state, spec_revision=5)
    snapshot.pools["p"] = replace(snapshot.pools["p"], restarted_at="now")
    snapshot.pool_revisions["p"] = 6
    assert is_outdated(snapshot, "a") is outdated
    assert table(snapshot, Kind.POOL)["MESSAGE"] == "waiting for the controller"


@pytest.mark.parametrize(
    ("state", "answer", "verb"),
    [("failed", "bad", "status"), ("reverted", "warn", "history"), ("paused", "warn", "resume"),
     ("awaiting-promotion", "warn", "promote")],
)  # fmt: skip
def test_rollouts_that_need_an_operator(state: str, answer: str, verb: str) -> None:
    snapshot = managed(state=state, message="why")
    command = f"infctl rollout {verb} pool/p"
    assert findings(snapshot) == [("rollouts", answer, f"pool/p: rollout {state}: why", command)]
    assert commands(snapshot, Kind.POOL, "p") == [command]


def test_unplaced_groups_are_explained_node_by_node() -> None:
    reasons = {f"n{i}": f"{i} free GPUs" for i in range(7)}
    snapshot = managed(RoleStatus(desired=3, groups=1, unplaced=2, why_unplaced=reasons))
    assert documents(snapshot, Kind.POOL)[0]["status"]["roles"]["unified"]["whyUnplaced"] == reasons
    assert all(
        f"unified {node} {reason}" in page_text(page(snapshot, Kind.POOL, "p")) for node, reason in reasons.items()
    )
    message = table(snapshot, Kind.POOL)["MESSAGE"]
    assert message.startswith("2 groups cannot be placed (n0: 0 free GPUs; n1") and message.endswith("and 2 more)")
    assert findings(snapshot)[0][:3] == ("placement", "warn", f"pool/p: {message}")


def test_idle_controller_affects_only_templated_pools() -> None:
    snapshot = managed()
    snapshot.leaders["@controller"] = Leader(node="n", blocked="5 of 8 nodes vanished")
    snapshot.pauses["@controller"] = ControllerPause(actor="amy", reason="audit")
    assert [finding[1:3] for finding in findings(snapshot)] == [
        ("bad", "blocked: 5 of 8 nodes vanished"),
        ("warn", "paused by amy: audit"),
    ]
    assert "infctl controller resume" in commands(snapshot, Kind.POOL, "p")
    snapshot.leaders.clear()
    snapshot.pool_status.clear()
    assert findings(snapshot)[0][:2] == ("controller", "bad") and table(snapshot, Kind.POOL)["ROLLOUT"] == "pending"
    assert findings(by_hand()) == []


def test_a_spare_is_routable_but_not_for_every_request() -> None:
    snapshot = managed(RoleStatus(desired=1, groups=2, spares=["a"]))
    assert (table(snapshot, Kind.GROUP)["NOTES"], table(snapshot, Kind.POOL)["SPARES"]) == ("spare,managed", "1")
    assert [(signal.name, signal.partial) for signal in signals(snapshot, "a")] == [("Spare", True)]


def test_retiring_group_gets_no_undrain_hint() -> None:
    snapshot = managed()
    snapshot.holds["a"] = Hold(group="a", intent="i", by="group/a", state="draining", actor="controller")
    assert (
        commands(snapshot, Kind.GROUP, "a")
        == [signal.command for signal in signals(snapshot, "a")]
        == ["infctl describe pool/p"]
    )
    del snapshot.pools["p"]
    assert commands(snapshot, Kind.GROUP, "a") == [signals(snapshot, "a")[0].command] == ["infctl controller status"]
    assert [check.answer for check in check_orphans(snapshot)] == ["ok"]


def test_halves_of_different_templates_are_no_pair() -> None:
    snapshot = healthy_snapshot()
    snapshot.endpoints["a"] = replace(snapshot.endpoints["a"], role="prefill", template_hash="new")
    snapshot.endpoints["b"] = replace(snapshot.endpoints["a"], group="b", role="decode", template_hash="old")
    assert [signal.name for signal in signals(snapshot, "a")] == ["HalfMissing"]

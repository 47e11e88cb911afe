"""Outdated groups, replicas and rollouts look the same in `get`, `describe`, `explain`, `doctor` and the dashboard."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from infctl.store.controller_records import ControllerPause, Leader, PoolStatus, RoleStatus
from infctl.store.intent_records import Hold
from infctl.store.kv_store import KvStore
from infctl.store.records import Drain, Restart, RoleSpec
from infctl.store.spec_hash import launch_hash, template_hash
from infctl.view.dashboard.alerts import alerts
from infctl.view.dashboard.intents import intent_lines
from infctl.view.doctor.state_checks import check_orphans, check_pools
from infctl.view.documents.build import documents
from infctl.view.documents.columns import rows
from infctl.view.explain.endpoint import signals
from infctl.view.kinds import Kind
from infctl.view.redact import GONE
from infctl.view.state.replicas import is_outdated
from infctl.view.state.snapshot import Snapshot
from tests.unit.view.describe.test_pages import NOW, page, snapshot, told


def by_hand(**changed: Any) -> Snapshot:
    """Group a is running, and its spec has since been changed like this."""
    s = snapshot()
    s.group_status["a"] = replace(s.group_status["a"], launch_hash=launch_hash(s.groups["a"], "m"))
    s.groups["a"] = replace(s.groups["a"], **changed)
    return s


def managed(role: RoleStatus | None = None, **status: Any) -> Snapshot:
    """The controller has made group a from the pool's template, and reports this."""
    s = snapshot()
    template = replace(s.groups["a"], name="", pool="", node="")
    s.pools["p"] = replace(s.pools["p"], roles={"unified": RoleSpec(replicas=1, template=template)})
    made_from = template_hash(s.pools["p"])
    s.groups["a"] = replace(s.groups["a"], template_hash=made_from)
    roles = {"unified": role or RoleStatus(desired=1, groups=1, ready=1, updated=1)}
    s.pool_status["p"] = replace(PoolStatus(pool="p", state="complete", target=made_from, roles=roles), **status)
    s.leaders["@controller"] = Leader(node="n")
    return s


def table(s: Snapshot, kind: Kind) -> dict[str, str]:
    columns, (cells,) = rows(kind, documents(s, kind), NOW, wide=False)
    return {column.title: cell for column, cell in zip(columns, cells, strict=True)}


def findings(s: Snapshot) -> list[tuple[str, str, str, str]]:
    return [(c.check, c.answer, c.message, c.hint) for c in check_pools(s) if c.answer != "ok"]


def commands(s: Snapshot, kind: Kind, name: str) -> list[str]:
    return [step.command for step in page(s, kind, name).next if step.command]


def test_a_changed_spec_is_outdated_everywhere_and_names_the_command() -> None:
    s = by_hand(engine_args=["--new"])
    assert (table(s, Kind.GROUP)["NOTES"], table(s, Kind.POOL)["OUTDATED"]) == ("outdated", "1")
    assert documents(s, Kind.GROUP)[0]["status"]["outdated"] is True
    assert "Spec: outdated" in told(page(s, Kind.GROUP, "a"))
    assert commands(s, Kind.GROUP, "a") == commands(s, Kind.POOL, "p") == ["infctl restart group/a"]
    assert findings(s) == [("outdated", "warn", "pool/p: outdated: a runs an older spec", "infctl restart group/a")]
    assert [(a.subject, a.text) for a in alerts(s)] == [("pool/p", "outdated: a runs an older spec")]
    s.groups["b"], s.group_status["b"] = replace(s.groups["a"], name="b"), s.group_status["a"]
    assert findings(s)[0][2:] == ("pool/p: outdated: a, b run an older spec", "infctl rollout restart pool/p")


@pytest.mark.parametrize("changed", [{"model": "other"}, {"kv_store": KvStore(path="/kv")}])
def test_settings_of_the_pool_that_need_a_restart(changed: dict[str, Any]) -> None:
    s = by_hand()
    pool = s.pools["p"] = replace(s.pools["p"], **changed)
    assert is_outdated(s, "a")
    s.group_status["a"] = replace(
        s.group_status["a"], launch_hash=launch_hash(s.groups["a"], pool.model, pool.kv_store)
    )
    assert not is_outdated(s, "a")


@pytest.mark.parametrize(
    "changed", [{}, {"restart": Restart(attempts=9)}, {"drain": Drain(deadline=300.0)}, {"env": {"REDACTED": GONE}}]
)
def test_immediate_and_unknown_changes_are_not_outdated(changed: dict[str, Any]) -> None:
    s = by_hand(**changed)
    assert (findings(s), page(s, Kind.GROUP, "a").next, "NOTES" in table(s, Kind.GROUP)) == ([], [], False)


def test_a_daemon_that_reports_no_hash_is_not_outdated() -> None:
    s = snapshot()
    s.groups["a"] = replace(s.groups["a"], engine_args=["--new"])
    assert not is_outdated(s, "a")


def test_a_settled_pool_needs_nothing() -> None:
    s = managed()
    assert [(c.check, c.answer) for c in check_pools(s)] == [
        (check, "ok") for check in ("outdated", "controller", "placement", "rollouts")
    ]
    assert table(s, Kind.POOL).items() >= {"DESIRED": "1", "UPDATED": "1", "ROLLOUT": "complete"}.items()
    assert (table(s, Kind.GROUP)["NOTES"], page(s, Kind.GROUP, "a").next) == ("managed", [])
    assert (alerts(s), intent_lines(s, NOW, 80, 3)) == ([], [])


def test_a_rollout_shows_its_progress_and_its_old_groups() -> None:
    s = managed(RoleStatus(desired=1, groups=2, ready=1, updated=1), state="progressing", message="b loads", target="t")
    assert table(s, Kind.POOL).items() >= {"OUTDATED": "1", "ROLLOUT": "progressing", "MESSAGE": "b loads"}.items()
    assert "Rollout: progressing: b loads" in told(page(s, Kind.POOL, "p"))
    assert commands(s, Kind.GROUP, "a") == [findings(s)[0][3]] == ["infctl rollout status pool/p"]
    assert intent_lines(s, NOW, 80, 3) == ["rollout pool/p: progressing, 1 of 2 updated, b loads"]


@pytest.mark.parametrize(("state", "outdated"), [("complete", True), ("reverted", False)])
def test_a_template_that_the_controller_has_not_seen(state: str, outdated: bool) -> None:
    s = managed(state=state, spec_revision=5)
    s.pools["p"] = replace(s.pools["p"], restarted_at="now")
    s.pool_revisions["p"] = 6
    assert is_outdated(s, "a") is outdated
    assert table(s, Kind.POOL)["MESSAGE"] == "waiting for the controller"


@pytest.mark.parametrize(
    ("state", "answer", "verb"),
    [("failed", "bad", "status"), ("reverted", "warn", "history"), ("paused", "warn", "resume"),
     ("awaiting-promotion", "warn", "promote")],
)  # fmt: skip
def test_rollouts_that_need_an_operator(state: str, answer: str, verb: str) -> None:
    s = managed(state=state, message="why")
    command = f"infctl rollout {verb} pool/p"
    assert findings(s) == [("rollouts", answer, f"pool/p: rollout {state}: why", command)]
    assert commands(s, Kind.POOL, "p") == [command]


def test_unplaced_groups_are_explained_node_by_node() -> None:
    why = {f"n{i}": f"{i} free GPUs" for i in range(7)}
    s = managed(RoleStatus(desired=3, groups=1, unplaced=2, why_unplaced=why))
    assert documents(s, Kind.POOL)[0]["status"]["roles"]["unified"]["whyUnplaced"] == why
    assert all(f"unified {node} {reason}" in told(page(s, Kind.POOL, "p")) for node, reason in why.items())
    message = table(s, Kind.POOL)["MESSAGE"]
    assert message.startswith("2 groups cannot be placed (n0: 0 free GPUs; n1") and message.endswith("and 2 more)")
    assert findings(s)[0][:3] == ("placement", "warn", f"pool/p: {message}")


def test_a_controller_that_does_nothing_matters_only_to_pools_with_templates() -> None:
    s = managed()
    s.leaders["@controller"] = Leader(node="n", blocked="5 of 8 nodes vanished")
    s.pauses["@controller"] = ControllerPause(actor="amy", reason="audit")
    assert [one[1:3] for one in findings(s)] == [
        ("bad", "blocked: 5 of 8 nodes vanished"),
        ("warn", "paused by amy: audit"),
    ]
    assert "infctl controller resume" in commands(s, Kind.POOL, "p")
    s.leaders.clear()
    s.pool_status.clear()
    assert findings(s)[0][:2] == ("controller", "bad") and table(s, Kind.POOL)["ROLLOUT"] == "pending"
    assert findings(by_hand()) == []


def test_a_spare_is_routable_but_not_for_every_request() -> None:
    s = managed(RoleStatus(desired=1, groups=2, spares=["a"]))
    assert (table(s, Kind.GROUP)["NOTES"], table(s, Kind.POOL)["SPARES"]) == ("spare,managed", "1")
    assert [(one.name, one.partial) for one in signals(s, "a")] == [("Spare", True)]


def test_nobody_is_told_to_undo_the_work_of_the_controller() -> None:
    s = managed()
    s.holds["a"] = Hold(group="a", intent="i", by="group/a", state="draining", actor="controller")
    assert commands(s, Kind.GROUP, "a") == [one.command for one in signals(s, "a")] == ["infctl describe pool/p"]
    del s.pools["p"]
    assert commands(s, Kind.GROUP, "a") == [signals(s, "a")[0].command] == ["infctl controller status"]
    assert [check.answer for check in check_orphans(s)] == ["ok"]


def test_halves_of_different_templates_are_no_pair() -> None:
    s = snapshot()
    s.endpoints["a"] = replace(s.endpoints["a"], role="prefill", template_hash="new")
    s.endpoints["b"] = replace(s.endpoints["a"], group="b", role="decode", template_hash="old")
    assert [one.name for one in signals(s, "a")] == ["HalfMissing"]

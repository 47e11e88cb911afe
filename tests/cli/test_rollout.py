"""`scale`, `rollout` and `controller` against statuses that the test writes in the controller's place."""

import asyncio
import json
from typing import Any

import pytest
from msgspec.structs import replace

from infctl.client.ops import pool_changes
from infctl.client.query.rollout import follow_pool
from infctl.client.state.read import read_prefixes
from infctl.domain.errors import Conflict, InfctlError
from infctl.domain.operations.planner.spec import Autoscale
from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.controller import PoolStatus, RoleStatus
from infctl.store.records.intents import Hold
from infctl.store.spec_hash import template_hash
from tests.cli.rollout_cluster import TEMPLATED, RolloutCluster, revision, version
from tests.cli.schemas import shipped
from tests.cli.stored_specs import GROUP, POOL
from tests.support.store.etcd import store_on


@pytest.fixture
def cluster(
    endpoint: str, request: pytest.FixtureRequest, capsys: Any, monkeypatch: Any, tmp_path: Any
) -> RolloutCluster:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return RolloutCluster(endpoint, f"rollout-{abs(hash(request.node.name))}", capsys)


def test_status_succeeds_only_for_the_latest_spec(cluster: RolloutCluster) -> None:
    assert cluster("rollout status pool/p") == (0, "pool/p complete: 3 ready\n", "")
    cluster.apply(version(3))
    code, out, err = cluster("rollout status pool/p --no-wait")
    assert (code, out) == (4, "") and "waiting for the controller" in err
    cluster.report("progressing", ready=2)
    assert cluster("rollout status pool/p --timeout 0.1s")[0] == 4
    cluster.revert()
    code, out, err = cluster("rollout status pool/p -o json")
    assert code == 1 and "RolloutFailed" in err and "p-3 crashed" in err
    shipped("pools.json").validate(json.loads(out))


def test_controller_pause_is_reported(cluster: RolloutCluster) -> None:
    assert cluster("controller status")[0] == 0
    assert cluster("controller pause -m switches")[:2] == (0, "controller paused\n")
    assert cluster("controller pause")[:2] == (0, "controller is already paused\n")
    code, out, _ = cluster("controller status -o json")
    shipped("controller.json").validate(json.loads(out))
    assert (code, json.loads(out)["state"], json.loads(out)["pause"]["reason"]) == (1, "paused", "switches")
    for line in ("scale pool/p --replicas 4 --detach", "rollout status pool/p --no-wait"):
        assert "controller: paused by " in cluster(line)[2]
    assert json.loads(cluster("controller resume -o json")[1])["state"] == "running"
    audit = cluster("events --audit")[1]
    assert all(word in audit for word in ("controller.paused", "switches", "pool.scaled", "controller.resumed"))


def test_scale_guards_and_confirms_what_removes_groups(cluster: RolloutCluster) -> None:
    for line, code, message in (
        ("--replicas 2", 2, "pass --yes"),
        ("--replicas 0 --yes", 6, "minReady of 1"),
        ("--replicas -1", 2, "--replicas"),
        ("--replicas 99999", 2, "less than or equal to 10000"),
        ("--replicas 2 --role decode", 2, "has no decode template"),
        ("--max 5", 2, "does not autoscale"),
        ("--replicas 2 --dry-run", 0, ""),
    ):
        outcome = cluster(f"scale pool/p {line}")
        assert outcome[0] == code and message in outcome[2], outcome
    assert cluster.spec == version(2)
    assert cluster("scale pool/p --replicas 3")[:2] == (
        0,
        "pool/p unchanged (3 replicas)\npool/p has 3 ready replicas\n",
    )
    assert cluster("scale pool/p --replicas 0 --yes --allow-below-min --timeout 0.1s")[0] == 4
    assert cluster.spec == version(2, replicas=0)
    cluster.report("progressing", ready=0, groups=1)
    assert cluster("scale pool/p --replicas 0 --timeout 0.1s")[0] == 4


def test_scale_changes_the_limits_of_autoscaling(cluster: RolloutCluster) -> None:
    cluster.apply(version(2, autoscale=Autoscale(min=2, max=4)))
    assert "--min 6 --max 6" in cluster("scale pool/p --replicas 6")[2]
    assert cluster("scale pool/p --min 6")[0] == 2
    code, out, _ = cluster("scale pool/p --min 6 --max 8 --detach -o json")
    assert (code, json.loads(out)["items"][0]["spec"]["replicas"]) == (0, 6)
    assert cluster.spec == version(2, replicas=6, autoscale=Autoscale(min=6, max=8))


def test_resume_retries_only_what_is_not_paused(cluster: RolloutCluster) -> None:
    assert cluster("rollout resume pool/p")[1] == "pool/p rollout is not paused\n"
    cluster.revert()
    assert [cluster("rollout pause pool/p")[1] for _ in "12"] == [
        "pool/p rollout paused\n",
        "pool/p rollout is already paused\n",
    ]
    cluster("rollout resume pool/p")
    assert (cluster.control.paused, cluster.control.retries) == (False, 0)
    cluster("rollout resume pool/p")
    assert cluster.control.retries == 1
    assert cluster("rollout status pool/p --no-wait")[0] == 4  # not the failure of the try before


def test_promote_accepts_only_the_current_template(cluster: RolloutCluster) -> None:
    assert cluster("rollout promote pool/p")[1] == "pool/p has no canaries to promote\n"
    cluster.revert()
    assert cluster("rollout promote pool/p")[0] == cluster("rollout restart pool/p --yes")[0] == 6
    cluster.apply(version(4))
    cluster.report("awaiting-promotion")
    assert cluster("rollout promote pool/p")[0] == 0
    assert cluster.control.promoted == template_hash(version(4))


def test_undo_goes_to_the_last_good_template_and_keeps_the_count(cluster: RolloutCluster) -> None:
    cluster.revert()
    cluster("rollout pause pool/p")
    cluster("scale pool/p --replicas 5 --detach")
    assert "template.maxRunning: 3 -> 2" in cluster("rollout undo pool/p --yes --detach")[2]
    assert replace(cluster.spec, change_note=None) == version(2, replicas=5) and not cluster.control.paused
    cluster.report()
    assert cluster("rollout undo pool/p --to-revision 9")[0] == 5
    assert "already has" in cluster("rollout undo pool/p --to-revision 2 --detach")[1]
    assert cluster("rollout undo pool/p --yes --detach")[1] == "pool/p set back to revision 1\n"
    assert replace(cluster.spec, change_note=None) == version(1, replicas=5)


def test_restart_orders_hand_written_groups_and_skips_drained(cluster: RolloutCluster) -> None:
    template = cluster.spec.roles["unified"].template
    for name, made_from in (("b", ""), ("a", ""), ("drained", ""), ("p-0", "x")):
        cluster.put(
            cluster.keys.group_spec(name), replace(template, name=name, pool="p", node="n", template_hash=made_from)
        )
    cluster.put(cluster.keys.group_hold("drained"), Hold(group="drained", intent="i", by="node/n", state="drained"))
    assert cluster("rollout restart pool/p")[0] == 2 and not cluster.spec.restarted_at
    out = cluster("rollout restart pool/p --yes --detach")[1]
    assert [line.split()[0] for line in out.splitlines()] == ["pool/p", "group/a", "group/b"]


def test_history_shows_what_each_revision_changed(cluster: RolloutCluster) -> None:
    cluster.revert()
    document = json.loads(cluster("rollout history pool/p -o json")[1])
    shipped("revisions.json").validate(document)
    assert [
        (document["number"], document["state"], document["current"], document["changed"])
        for document in document["items"]
    ] == [
        (1, "complete", False, []),
        (2, "complete", True, ["template.maxRunning"]),
        (3, "reverted", False, ["template.maxRunning"]),
    ]
    assert cluster("rollout history pool/p")[1].splitlines()[2].startswith("2 (current)   complete")
    assert "template.maxRunning: 1 -> 2" in cluster("rollout history pool/p")[1]


def test_a_change_notes_its_values_and_reason_without_secrets(cluster: RolloutCluster, tmp_path: Any) -> None:
    file = tmp_path / "f.yaml"
    flags = "[--page-size, '16', --download-dir, 'https://amy:hunter2@host/x', --watermark-key, hunter2]"
    file.write_text(TEMPLATED.replace("maxQueued: 8", f"maxQueued: 8, env: {{A: hunter2}}, engineArgs: {flags}"))
    assert cluster(f"apply -f {file} -m pages")[0] == cluster("scale pool/p --replicas 4 -m busy --detach")[0] == 0
    note = cluster.spec.change_note
    assert note and note.actor and note.reason == "pages" and "hunter2" not in repr(note)
    assert {"--page-size: unset -> 16", "template.env.A: unset -> (left out)"} <= set(map(str, note.values))

    newest = replace(revision(3), roles=cluster.spec.roles, change_note=note)
    cluster.report(history=[newest, revision(2)])
    for command in ("history pool/p", "history pool/p -o yaml", "undo pool/p --to-revision 2 --dry-run"):
        output = "".join(cluster(f"rollout {command}")[1:])
        assert "--page-size" in output and "hunter2" not in output


def test_apply_keeps_a_restart_and_protects_replicas(cluster: RolloutCluster, tmp_path: Any) -> None:
    file = tmp_path / "f.yaml"
    cluster("rollout restart pool/p --yes --detach")
    restarted = cluster.spec.restarted_at
    file.write_text(TEMPLATED)
    _, out, err = cluster(f"apply -f {file}")
    assert "rolls out: template.maxRunning" in out and "infctl rollout status pool/p" in err
    assert cluster.spec.restarted_at == restarted != ""
    assert cluster(f"apply -f {file}") == (0, "pool/p unchanged\n", "")

    replica = replace(cluster.spec.roles["unified"].template, name="g", pool="p", node="n", template_hash="x")
    cluster.put(cluster.keys.group_spec("g"), replica)
    file.write_text(f"{POOL}---\n{GROUP}")
    code, out, err = cluster(f"apply -f {file}")
    assert (code, out) == (6, "") and "ManagedGroup" in err and cluster.spec.roles
    file.write_text(POOL)
    assert "would be drained and removed" in cluster(f"diff -f {file}")[2]
    assert "the controller will replace it" in cluster("delete group/g")[2]
    code, _, err = cluster("delete pool/p --confirm p")
    assert code == 0 and "will drain and remove the groups of pool/p (1 now)" in err


@pytest.mark.parametrize(("running", "outcome"), [(3, "complete"), (4, "Superseded")])
async def test_follow_ends_on_completion_or_new_template(endpoint: str, running: int, outcome: str) -> None:
    keys = Keys(f"following-{running}")
    lines = asyncio.Queue[str]()
    async with store_on(endpoint) as store, asyncio.timeout(60):
        await store.put(keys.pool_spec("p"), encode(version(3)))
        before = await read_prefixes(store, keys, ("pools",))
        task = asyncio.create_task(follow_pool(store, keys, version(3), 60, lines.put_nowait))
        assert "no node daemon leads it" in await lines.get()
        spec_revision = await store.put(keys.pool_spec("p"), encode(version(running)))
        status = PoolStatus(
            pool="p",
            state="complete",
            spec_revision=spec_revision,
            target=template_hash(version(running)),
            roles={"unified": RoleStatus(desired=3, groups=3, ready=3)},
        )
        await store.put(keys.pool_status("p"), encode(status))
        try:
            ended = (await task).text
        except InfctlError as error:
            ended = error.reason
        assert ended.startswith(outcome)
        with pytest.raises(Conflict):  # decided on a spec that has been replaced since
            await pool_changes.write_change(store, keys, before, "p", pool_changes.restart(before, "p"), "")

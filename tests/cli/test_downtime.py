"""Each command that stops something names the models that will not answer, in its dry run and before its prompt."""

import re
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from infctl.store.records.cluster import EndpointRecord, Generation, KvStore, LaunchRecord, NodeStatus, PoolSpec
from infctl.store.records.controller import RolloutControl
from infctl.store.spec_hash import template_hash
from infctl.tui.actions import BY_KEY, plans
from infctl.view.kinds import Kind
from tests.cli.rollout_cluster import TEMPLATED, RolloutCluster, version
from tests.cli.stored_specs import GROUP


@pytest.fixture
def cluster(endpoint: str, capsys: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> RolloutCluster:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return RolloutCluster(endpoint, f"downtime-{abs(hash(tmp_path))}", capsys)


def serve(site: RolloutCluster, pool: PoolSpec, *roles: str, by_hand: bool = False) -> None:
    """Store the pool with a ready group for each role: p-0 on n0, p-1 on n1, and so on."""
    site.apply(pool)
    site.report()
    keys = site.keys
    for number, role in enumerate(roles):
        name, node, launch = f"p-{number}", f"n{number}", f"p-{number}-aaaaaaaa"
        origin = "" if by_hand else template_hash(pool)
        spec = replace(pool.roles["unified"].template, name=name, pool="p", node=node, role=role, template_hash=origin)
        endpoint = EndpointRecord(
            group=name, pool="p", node=node, generation=1, launch=launch, url="", model="m", revision="", role=role,
            tokenizer="", tokenizer_digest="", context_length=1, vocab_size=1, max_running=1, max_queued=1,
        )  # fmt: skip
        site.put(keys.node_status(node), NodeStatus(node=node))
        site.put(keys.group_spec(name), spec)
        site.put(keys.endpoint(name), endpoint)
        site.put(keys.group_generation(name), Generation(generation=1, launch=launch))
        site.put(keys.group_launch(name, launch), LaunchRecord(launch=launch, group=name, node=node))


def named_by(site: RolloutCluster, line: str) -> list[str]:
    code, _, err = site(line)
    assert code in (0, 1) or "confirmation required" in err, err
    return re.findall(r"warning: model (\S+) will not answer", err)


def replicas(count: int, **fields: Any) -> PoolSpec:
    return replace(version(2, replicas=count), **{"min_ready": 0, **fields})


STOP_ONE = (
    "drain group/p-0",
    "drain node/n0",
    "restart group/p-0",
    "restart group/p-0 --now",
    "bump group/p-0",
    "delete group/p-0 --force",
    "delete node/n0 --force",
    "rollout restart pool/p",
    "rollout undo pool/p",
)
STOP_ALL = (
    "drain group/p-0 node/n1",
    "restart group/p-0 group/p-1 --now --detach",
    "bump group/p-0 group/p-1",
    "scale pool/p --replicas 0",
    "delete pool/p",
)


@pytest.mark.parametrize(("count", "named"), [(1, ["m"]), (2, [])])
def test_stopping_one_replica(cluster: RolloutCluster, count: int, named: list[str]) -> None:
    serve(cluster, replicas(count), *["unified"] * count)
    for line in STOP_ONE:
        assert named_by(cluster, f"{line} --dry-run") == named_by(cluster, line) == named, line


def test_stopping_all_replicas(cluster: RolloutCluster) -> None:
    serve(cluster, replicas(2), "unified", "unified")
    for line in STOP_ALL:
        assert named_by(cluster, f"{line} --dry-run") == named_by(cluster, line) == ["m"], line
    assert named_by(cluster, "restart group/p-0 group/p-1 --dry-run") == [], "they take turns"
    for key in ("ctrl+d", "ctrl+g"):
        (dialog,) = plans(BY_KEY[key], Kind.GROUP, ["group/p-0", "group/p-1"], ())
        assert named_by(cluster, " ".join(dialog)) == ["m"]


def test_min_ready_keeps_the_only_replica_unless_it_is_overridden(cluster: RolloutCluster) -> None:
    serve(cluster, replicas(1, min_ready=1), "unified")
    assert named_by(cluster, "rollout restart pool/p --dry-run") == []
    for verb in ("drain", "restart"):
        assert named_by(cluster, f"{verb} group/p-0 --dry-run") == []
        assert named_by(cluster, f"{verb} group/p-0 --dry-run --allow-below-min") == ["m"]


def test_decode_groups_alone_answer_nothing(cluster: RolloutCluster) -> None:
    serve(cluster, replicas(0), "prefill", "decode", "decode", by_hand=True)
    assert named_by(cluster, "drain group/p-0 --dry-run") == ["m"]
    assert named_by(cluster, "drain group/p-1 --dry-run") == []


def test_resuming_a_rollout_of_the_only_replica(cluster: RolloutCluster) -> None:
    serve(cluster, replicas(1), "unified")
    cluster.apply(replicas(1, restarted_at="later"))
    cluster.put(cluster.keys.pool_rollout("p"), RolloutControl(paused=True))
    assert named_by(cluster, "rollout resume pool/p") == ["m"]


def test_changed_files(cluster: RolloutCluster, tmp_path: Path) -> None:
    path = tmp_path / "pool.yaml"
    same = TEMPLATED.replace("replicas: 3", "replicas: 1, minReady: 0, aliases: [old]")
    path.write_text(same)
    assert cluster(f"apply -f {path}")[0] == 0
    serve(cluster, replace(cluster.spec, restarted_at="once"), "unified")
    for text, named in {
        same: [],
        same.replace("replicas: 1", "replicas: 2"): [],
        same.replace("replicas: 1", "replicas: 0"): ["m"],
        same.replace("[old]", "[new]"): ["old"],
        same.replace("maxRunning: 1", "maxRunning: 5"): ["m"],
    }.items():
        path.write_text(text)
        assert named_by(cluster, f"apply -f {path} --dry-run") == named_by(cluster, f"diff -f {path}") == named, text
    assert named_by(cluster, "deploy m --name p --engine sim --dry-run") == ["m"]
    assert named_by(cluster, f"apply -f {path}") == ["m"]


def test_moving_the_only_group(cluster: RolloutCluster, tmp_path: Path) -> None:
    serve(cluster, replicas(0), "unified", by_hand=True)
    (tmp_path / "group.yaml").write_text(GROUP.replace("name: g", "name: p-0"))
    assert named_by(cluster, f"apply -f {tmp_path}/group.yaml --dry-run") == ["m"]


def test_a_lost_kv_store_is_named(cluster: RolloutCluster, tmp_path: Path) -> None:
    serve(cluster, replicas(1, kv_store=KvStore(path="/kv")), "unified")
    code, out, err = cluster("delete pool/p --dry-run")
    assert (code, out, cluster.spec.name) == (0, "pool/p deleted (dry run)\n", "p")
    assert "KV of pool/p in /kv will be deleted" in err
    (tmp_path / "pool.yaml").write_text(TEMPLATED)
    assert "KV of pool/p in /kv will be deleted" in cluster(f"apply -f {tmp_path}/pool.yaml --dry-run")[2]

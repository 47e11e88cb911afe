"""`infctl apply`: outcomes, validation before the first write, and preservation of unknown fields."""

import json
from pathlib import Path

from infctl.store.keys import Keys
from tests.cli.stored_specs import GROUP, POOL, stored_kv
from tests.support.processes.command import Run


def test_default_canary_prompt_changes_no_existing_pool(infctl: Run, endpoint: str) -> None:
    def apply(name: str, **canary: object) -> str:
        document = {
            "apiVersion": "infctl/v1",
            "kind": "Pool",
            "metadata": {"name": name},
            "spec": {"model": name, "canary": canary},
        }
        assert infctl("apply", "-f", "-", stdin=json.dumps(document), INFCTL_CLUSTER="prompts").returncode == 0
        return json.loads(stored_kv(endpoint, Keys("prompts").pool_spec(name)).value)["canary_prompt"]

    legacy = "The quick brown fox jumps over"
    default = apply("new")
    assert default.startswith("Aa Bb")
    assert apply("answered", answer=[1, 2]) == legacy
    apply("old", prompt=legacy)
    assert apply("old") == legacy
    assert apply("old", prompt=default) == default


def test_created_unchanged_configured(infctl: Run, tmp_path: Path) -> None:
    env = {"INFCTL_CLUSTER": "apply1"}
    # the group comes first in the folder: pools are written first all the same
    (tmp_path / "a.yaml").write_text(GROUP)
    (tmp_path / "b.yml").write_text(POOL)
    (tmp_path / "notes.txt").write_text("not mine")
    assert infctl("apply", "-f", str(tmp_path), **env).stdout == "pool/p created\ngroup/g created\n"
    assert infctl("apply", "-f", str(tmp_path), **env).stdout == "pool/p unchanged\ngroup/g unchanged\n"
    changed = GROUP.replace("maxRunning: 4", "maxRunning: 5")
    dry = infctl("apply", "-f", "-", "--dry-run", stdin=changed, **env)
    assert dry.stdout == "group/g configured (at the next launch: maxRunning) (dry run)\n"
    process = infctl("apply", "-f", "-", stdin=changed, **env)
    assert process.stdout == "group/g configured (at the next launch: maxRunning)\n"
    (group,) = json.loads(infctl("get", "group/g", "-o", "json", **env).stdout)["items"]
    assert group["spec"]["maxRunning"] == 5
    events = infctl("get", "events", "--no-headers", **env).stdout
    assert [line.split()[1:3] for line in events.splitlines()] == [
        ["spec.created", "pool/p"],
        ["spec.created", "group/g"],
        ["spec.configured", "group/g"],
    ]


def test_output_groups_changes_by_when_they_take_effect(infctl: Run) -> None:
    env = {"INFCTL_CLUSTER": "apply6"}
    infctl("apply", "-f", "-", stdin=f"{POOL}---\n{GROUP}", **env)
    pool = POOL.replace("model: m", "model: m2, minReady: 0, budgets: {disruptions: 2}")
    group = GROUP.replace("node: n", "node: n2, drain: {killGraceSeconds: 5}, env: {A: x}")
    process = infctl("apply", "-f", "-", stdin=f"{pool}---\n{group}", **env)
    assert process.stdout == (
        "pool/p configured (now: minReady, budgets.disruptions; at the next launch: model)\n"
        "group/g configured (now: drain.killGraceSeconds; the group moves: node; at the next launch: env.A)\n"
    )
    (event, *_) = json.loads(infctl("get", "events", "--for", "group/g", "-o", "json", **env).stdout)["items"][::-1]
    assert event["status"]["message"] == "changed: node, env.A, drain.killGraceSeconds"


def test_surprising_setting_is_a_note_not_an_error(infctl: Run) -> None:
    group = GROUP.replace("engine: sim", "python: /py, role: prefill")
    process = infctl("apply", "-f", "-", stdin=f"{POOL}---\n{group}", INFCTL_CLUSTER="apply7")
    assert process.returncode == 0
    assert process.stdout == "pool/p created\ngroup/g created\n"
    assert process.stderr == (
        "note: <stdin>:9: spec.maxQueued: SGLang ignores the queue cap of a prefill worker (only gateways enforce it)\n"
    )


def test_a_group_needs_its_pool(infctl: Run) -> None:
    process = infctl("apply", "-f", "-", stdin=GROUP, INFCTL_CLUSTER="apply2")
    assert (process.returncode, process.stdout) == (5, "")
    assert "PoolNotFound" in process.stderr


def test_one_bad_file_stops_all_before_the_first_write(infctl: Run, tmp_path: Path) -> None:
    (tmp_path / "good.yaml").write_text(POOL)
    (tmp_path / "bad.yaml").write_text(GROUP.replace("maxQueued: 8", "maxQueud: 8"))
    process = infctl(
        "apply", "-f", str(tmp_path / "good.yaml"), "-f", str(tmp_path / "bad.yaml"), INFCTL_CLUSTER="apply3"
    )
    assert (process.returncode, process.stdout) == (2, "")
    assert "bad.yaml:4: spec.maxQueud: unknown key (did you mean maxQueued?)" in process.stderr
    assert infctl("get", "pools", "-o", "name", INFCTL_CLUSTER="apply3").stdout == ""


def test_fields_of_a_newer_version_survive(infctl: Run, endpoint: str) -> None:
    env = {"INFCTL_CLUSTER": "apply4"}
    key = Keys("apply4").pool_spec("p")
    infctl("apply", "-f", "-", stdin=POOL, **env)
    before = stored_kv(endpoint, key)
    assert before is not None
    stored_kv(endpoint, key, json.dumps({**json.loads(before.value), "from_the_future": [1]}).encode())
    assert infctl("apply", "-f", "-", stdin=POOL, **env).stdout == "pool/p unchanged\n"
    infctl("apply", "-f", "-", stdin=POOL.replace("model: m", "model: m2"), **env)
    after = stored_kv(endpoint, key)
    assert after is not None
    value = json.loads(after.value)
    assert (value["model"], value["from_the_future"]) == ("m2", [1])


def test_an_unreadable_record_can_be_replaced_or_deleted(infctl: Run, endpoint: str) -> None:
    keys = Keys("apply5")
    env = {"INFCTL_CLUSTER": "apply5"}
    stored_kv(endpoint, keys.pool_spec("p"), b"not json")
    for name in "gh":  # what 0.1.0 stored for `deadlineSeconds: .inf`
        stored_kv(endpoint, keys.group_spec(name), b'{"drain": {"deadline": null}}')
    assert "infctl delete group/h removes it" in infctl("get", "groups", **env).stderr
    process = infctl("apply", "-f", "-", stdin=f"{POOL}---\n{GROUP}", **env)
    assert "group/g configured (replaces an unreadable record: " in process.stdout
    assert infctl("delete", "group/h", "--confirm", "h", **env).returncode == 0
    listed = infctl("get", "pools,groups", "-o", "name", **env)
    assert (listed.stdout, listed.stderr) == ("pool/p\ngroup/g\n", "")

"""`infctl diff`: golden output and exit codes. It writes nothing."""

import asyncio
import json

import jsonschema
import yaml

from infctl.adapters.etcd import EtcdStore
from infctl.store.keys import Keys
from tests.cli.golden_files import golden
from tests.cli.schemas import FOLDER
from tests.cli.stored_specs import stored_kv
from tests.support.processes.command import Run

POOL = "apiVersion: infctl/v1\nkind: Pool\nmetadata: {name: p}\nspec: {model: m, minReady: 1}\n"
GROUP = """\
apiVersion: infctl/v1
kind: Group
metadata: {name: g}
spec:
  pool: p
  node: n
  engine: sim
  modelPath: /m
  maxRunning: 4
  maxQueued: 8
  engineArgs: [--sim-seed, "1"]
  env: {A: one, B: two}
"""
NEW_POOL = POOL.replace("minReady: 1", "minReady: 2, canary: {answer: [1, 2, 3]}")
NEW_GROUP = (
    GROUP.replace("node: n", "hosts: [{node: n, gpus: [0, 1]}]\n  tensorParallel: 2")
    .replace("maxRunning: 4", "maxRunning: 16")
    .replace("A: one, ", "")
    .replace("engineArgs:", "restart: {attempts: 9}\n  engineArgs:")
)
BOTH = f"{NEW_POOL}---\n{NEW_GROUP}"


def apply_initial(infctl: Run, cluster: str) -> dict[str, str]:
    env = {"INFCTL_CLUSTER": cluster}
    assert infctl("apply", "-f", "-", stdin=f"{POOL}---\n{GROUP}", **env).returncode == 0
    return env


def revision(endpoint: str) -> int:
    async def read_revision() -> int:
        store = EtcdStore([endpoint])
        try:
            return (await store.range(Keys("diff").root)).revision
        finally:
            await store.close()

    return asyncio.run(read_revision())


def test_diff_is_canonical_and_writes_nothing(infctl: Run, endpoint: str) -> None:
    env = apply_initial(infctl, "diff1")
    before = revision(endpoint)
    process = infctl("diff", "-f", "-", stdin=BOTH, **env)
    assert (process.returncode, process.stderr) == (1, "")
    golden("diff/changed.txt", process.stdout)
    assert revision(endpoint) == before


def test_json_lists_each_field_and_when_it_takes_effect(infctl: Run) -> None:
    env = apply_initial(infctl, "diff2")
    process = infctl("diff", "-f", "-", "-o", "json", stdin=BOTH, **env)
    assert (process.returncode, process.stderr) == (1, "")
    golden("diff/changed.json", process.stdout)
    as_yaml = infctl("diff", "-f", "-", "-o", "yaml", stdin=BOTH, **env)
    assert yaml.safe_load(as_yaml.stdout) == json.loads(process.stdout)
    jsonschema.validate(json.loads(process.stdout), json.loads((FOLDER / "diff.json").read_text()))


def test_new_objects_are_shown_whole(infctl: Run) -> None:
    process = infctl("diff", "-f", "-", stdin=f"{POOL}---\n{GROUP}", INFCTL_CLUSTER="diff3")
    assert (process.returncode, process.stderr) == (1, "")
    golden("diff/new.txt", process.stdout)


def test_nothing_to_change_is_exit_code_0_and_silence(infctl: Run) -> None:
    env = apply_initial(infctl, "diff4")
    # written otherwise, and the same in canonical form
    same = GROUP.replace("node: n", "hosts: [{node: n}]\n  tensorParallel: 1\n  drain: {killGraceSeconds: 30}")
    process = infctl("diff", "-f", "-", stdin=same, **env)
    assert (process.returncode, process.stdout, process.stderr) == (0, "", "")
    (item,) = json.loads(infctl("diff", "-f", "-", "-o", "json", stdin=same, **env).stdout)["items"]
    assert (item["outcome"], item["changes"]) == ("unchanged", [])


def test_after_applying_there_is_no_difference(infctl: Run, endpoint: str) -> None:
    env = apply_initial(infctl, "diff5")
    key = Keys("diff5").group_spec("g")
    kv = stored_kv(endpoint, key)
    assert kv is not None
    value = json.loads(kv.value)
    # what a newer version wrote beside ours, also inside
    newer = {**value, "from_the_future": 1, "restart": {**value["restart"], "patience": 2}}
    stored_kv(endpoint, key, json.dumps(newer).encode())
    assert infctl("diff", "-f", "-", stdin=GROUP, **env).returncode == 0
    assert infctl("apply", "-f", "-", stdin=BOTH, **env).returncode == 0
    assert infctl("diff", "-f", "-", stdin=BOTH, **env).returncode == 0
    after = stored_kv(endpoint, key)
    assert after is not None
    record = json.loads(after.value)
    assert (record["from_the_future"], record["restart"]["patience"], record["restart"]["attempts"]) == (1, 2, 9)


def test_colour_only_when_enabled(infctl: Run) -> None:
    env = apply_initial(infctl, "diff6")
    coloured = infctl("diff", "-f", "-", stdin=NEW_POOL, FORCE_COLOR="1", **env).stdout
    assert "\x1b[31m-  minReady: 1\x1b[0m" in coloured
    assert "\x1b[32m+  minReady: 2\x1b[0m" in coloured
    assert "\x1b[1m--- pool/p (in the cluster)\x1b[0m" in coloured
    assert "\x1b" not in infctl("diff", "-f", "-", stdin=NEW_POOL, **env).stdout


def test_errors_are_never_exit_code_1(infctl: Run, endpoint: str) -> None:
    bad = infctl("diff", "-f", "-", stdin=GROUP.replace("maxQueued: 8", "maxQueud: 8"), INFCTL_CLUSTER="diff7")
    assert (bad.returncode, bad.stdout) == (2, "")
    assert infctl("diff", "-f", "-", stdin=GROUP, INFCTL_CLUSTER="diff7").returncode == 5
    assert infctl("diff", "-f", "-", "-o", "table", stdin=GROUP, INFCTL_CLUSTER="diff7").returncode == 2
    assert infctl("diff", "-f", "-", stdin=GROUP, INFCTL_ENDPOINTS="127.0.0.1:1").returncode == 3
    stored_kv(endpoint, Keys("diff7").pool_spec("p"), b"not json")
    unreadable = infctl("diff", "-f", "-", stdin=POOL, INFCTL_CLUSTER="diff7")
    assert (unreadable.returncode, unreadable.stdout) == (7, "")
    assert "BadRecord" in unreadable.stderr


def test_policy_diff(infctl: Run) -> None:
    head = "apiVersion: infctl/v1\nkind: Policy\nmetadata: {name: default}\nspec:\n"
    policy = f"{head}  xids: [{{number: 94, class: app, reason: our model survives it}}]\n"
    env = {"INFCTL_CLUSTER": "diff8"}
    process = infctl("apply", "-f", "-", stdin=policy, **env)
    assert (process.returncode, process.stdout, process.stderr) == (0, "policy/default created\n", "")
    process = infctl("diff", "-f", "-", stdin=f"{policy}  gpuReset: {{enabled: true}}\n", **env)
    assert (process.returncode, process.stderr) == (1, "")
    golden("diff/policy.txt", process.stdout)
    process = infctl("apply", "-f", "-", stdin=f"{policy}  gpuReset: {{enabled: true}}\n", **env)
    assert process.stdout == "policy/default configured (now: gpuReset.enabled)\n"
    assert infctl("diff", "-f", "-", stdin=policy.replace("app", "apps"), **env).returncode == 2

"""`infctl debug bundle` contains diagnostics but no prompts, responses or secrets."""

import asyncio
import json
import tarfile
from pathlib import Path

from infctl.store.codec import encode
from infctl.store.keys import Keys
from infctl.store.records.cluster import GroupSpec, RoleSpec, Secret
from infctl.store.records.controller import Leader, PoolRevision, PoolStatus
from tests.support.processes.command import Run
from tests.support.store.etcd import store_on

KEYS = Keys("bundled")


def test_bundle_has_no_prompts_responses_or_secrets(infctl: Run, endpoint: str, tmp_path: Path) -> None:
    spec = GroupSpec(name="a", pool="p", node="n", model_path="/m", max_running=1, max_queued=1,
                     env={"WORD": "hush-1"}, engine_args=["--admin-api-key", "hush-2"])  # fmt: skip
    earlier = PoolRevision(number=1, template_hash="t", roles={"unified": RoleSpec(replicas=1, template=spec)})

    async def prepare() -> None:
        async with store_on(endpoint) as store:
            await store.put(KEYS.group_spec("a"), encode(spec))
            await store.put(KEYS.secret("a"), encode(Secret(launch="a-x", api_key="hush-3")))
            await store.put(KEYS.prompt("r1"), b'{"text": "hush-4"}')
            await store.put(KEYS.segment("r1", 1, 0), b'{"text": "hush-5"}')
            await store.put(KEYS.peer_key, b"hush-6")
            await store.put(KEYS.pool_status("p"), encode(PoolStatus(pool="p", state="failed", history=[earlier])))
            await store.put(KEYS.controller_leader, encode(Leader(node="n")))

    asyncio.run(prepare())
    file = tmp_path / "out.tar.gz"
    process = infctl("debug", "bundle", "-f", str(file), INFCTL_CLUSTER="bundled")
    assert (process.returncode, process.stderr) == (0, "")
    assert process.stdout.startswith(f"{file}  ") and file.stat().st_mode & 0o077 == 0
    with tarfile.open(file) as tar:
        texts = {Path(m.name).name: tar.extractfile(m).read().decode() for m in tar.getmembers()}  # type: ignore[union-attr]
    assert "hush" not in "".join(texts.values())
    assert {"about.json", "doctor.json", "groups.json", "streams.json", "events.json", "intents.json"} <= set(texts)
    (group,) = json.loads(texts["groups.json"])["items"]
    assert group["metadata"]["name"] == "a"
    controller = json.loads(texts["controller.json"])
    assert (controller["leader"]["node"], controller["pools"][0]["history"][0]["number"]) == ("n", 1)
    assert json.loads(texts["nodes.json"])["items"] == [], "the controller is no node"


def test_bundle_without_etcd_lists_missing_data(infctl: Run, tmp_path: Path) -> None:
    file = tmp_path / "out.tar.gz"
    process = infctl("debug", "bundle", "-f", str(file), "--endpoints", "127.0.0.1:1")
    assert process.returncode == 0
    assert "warning: missing from the bundle: all etcd data" in process.stderr
    assert infctl("debug", "bundle", "-f", str(tmp_path / "no" / "x")).returncode == 1

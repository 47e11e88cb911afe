"""What an operator sees when the engine is too old, too new, or rejects its arguments."""

from pathlib import Path

import pytest

from infctl.store.codec import decode
from infctl.store.records.cluster import EventRecord
from tests.support.clusters.noded import node_cluster, until
from tests.support.engines.fake_toolchain import install

pytestmark = [pytest.mark.faults, pytest.mark.timeout(120)]


async def test_unsupported_engine_fails_at_once(tmp_path: Path) -> None:
    async with node_cluster(tmp_path) as cluster:
        for name, version in (("old", "0.5.10"), ("new", "1.1.0")):
            (tmp_path / name).mkdir()
            install(tmp_path / name, version)
            await cluster.apply(cluster.spec(name, engine="sglang", env={"PYTHONPATH": str(tmp_path / name)}))
        await cluster.apply(cluster.spec(engine_args=["--max-total-tokens", "many"]))
        refused = await cluster.status(phase="failed", reason="arguments-refused")
        assert "argument --max-total-tokens: invalid int value: 'many'" in refused.message
        old = await cluster.status("old", phase="failed", reason="engine-too-old")
        assert "SGLang 0.5.10" in old.message and "0.5.23 to 1.0.1" in old.message
        assert refused.generation == old.generation == 1

        async def has_warned() -> bool:
            events = [decode(EventRecord, kv.value) for kv in (await cluster.store.range(cluster.keys.events)).kvs]
            return any(e.subject == "group/new" and "newer than tested" in e.message for e in events)

        await until(has_warned, why="a warning about the newer version")
        await cluster.apply(cluster.spec(engine_args=["--tool-call-parser", "qwen25"]))  # a name that 1.0 removed
        await cluster.ready()

"""A deleted group leaves nothing on its host."""

from pathlib import Path

import pytest

from tests.support.clients.stream_client import until
from tests.support.clusters.cluster import running

pytestmark = [pytest.mark.faults]


async def test_the_files_of_a_deleted_group_are_removed(tmp_path):
    config = tmp_path / "node.yaml"
    config.write_text("{kind: NodeConfig, cleanup: {afterSeconds: 1}}")

    def files_of(group):
        folders = (tmp_path / "node", tmp_path / "run")
        return [path for folder in folders for path in folder.rglob(f"{group}*")]

    async with running(tmp_path, ("deleted1", "kept"), tp=1, daemon=("--config", str(config))) as cluster:
        temporary = Path((await cluster.tree("deleted1"))[0].environ()["TMPDIR"])
        (temporary / "socket").touch()
        assert len(files_of("deleted1")) >= 3
        code, _, err = await cluster.cli("delete", "group/deleted1", "--force", "--confirm", "group/deleted1")
        assert code == 0, err
        await until(lambda: not files_of("deleted1"), 60, "its files are removed")
        assert not temporary.exists()
        assert {path.suffix for path in files_of("kept")} >= {".json", ".log", ".yaml"}

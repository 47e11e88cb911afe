"""Another program fills the disk in the middle of a download. The disk is a tmpfs in the daemon's mount namespace."""

import asyncio
import shutil
import signal
from pathlib import Path

import pytest

from tests.support.clients.stream_client import until
from tests.support.clusters.templated import templated
from tests.support.fakes.hub import CHUNK
from tests.support.fakes.hub_model import REPO, push, run

pytestmark = pytest.mark.root

MOUNT = 'mkdir -p cache && mount -t tmpfs -o size=200m tmpfs cache && exec "$@"'


async def test_the_download_stops_without_litter_and_succeeds_once_there_is_room(hub, tmp_path):
    async with templated(tmp_path, nodes=1, own_disks=True) as cluster:
        cluster.hub = hub
        daemon = cluster.daemons["n1"]
        daemon.signal(signal.SIGKILL)
        await daemon.ended()
        daemon.inside += ["unshare", "--mount", "sh", "-c", MOUNT, "sh"]
        daemon.start()
        cache = Path(f"/proc/{daemon.process.pid}/cwd/cache")
        push(cluster, model=bytes(15 * CHUNK))
        hub.flowing.clear()
        fetch = asyncio.create_task(run(cluster, "models", "fetch", REPO, "--node", "n1", code=1))
        await until(lambda: "model.safetensors" in hub.sent, 60, "the download runs")
        (cache / "filler").write_bytes(bytes(8 * CHUNK))
        assert "the disk has room for" in await fetch
        assert shutil.disk_usage(cache).used < 9 * CHUNK

        (cache / "filler").unlink()
        hub.flowing.set()
        await run(cluster, "models", "fetch", REPO, "--node", "n1")
        assert next(cache.rglob("model.safetensors")).stat().st_size == 15 * CHUNK

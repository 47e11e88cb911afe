"""Measures how soon the daemon notices a dead rank in a container, and in a plain process. The target is 100 ms.

`python -m bench.run containers` (needs root and `make podman`)
"""

import os
import tempfile
import time
from pathlib import Path
from typing import Any

from bench.harness.report import make_report, spread
from tests.support.clusters.cluster import running
from tests.support.processes.podman import private_podman

IMAGE = "localhost/engine:1"
RESTART = {"firstDelaySeconds": 0.2, "maxDelaySeconds": 0.2, "attempts": 100}


async def run(args: list[str], *, quick: bool) -> dict[str, Any]:
    delays: dict[str, list[float]] = {"process": [], "container": []}
    with private_podman() as podman, tempfile.TemporaryDirectory(prefix="infctl-bench-") as folder:
        os.environ.update(podman.env)
        podman.import_image(IMAGE)
        async with running(Path(folder), ["process"], restart=RESTART) as cluster:
            await cluster.apply_groups(["container"], tp=2, sim=(), restart=RESTART, image=IMAGE)
            for group in [*delays] * (1 if quick else 10):
                (endpoint,) = await cluster.ready(group)
                rank = await cluster.rank(group, 1)
                killed_at_ms = time.time() * 1000
                rank.kill()
                await cluster.ready(group, above=endpoint.generation)
                (notice,) = [notice for notice in await cluster.faults() if notice.launch == endpoint.launch]
                delays[group].append(notice.at_ms - killed_at_ms)
    return make_report({group: {"detect_ms": spread(values)} for group, values in delays.items()}, ["infctl"])

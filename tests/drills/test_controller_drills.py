"""The controller's drills run on a live cluster, and fail if the controller ignores its pause."""

import json
import shlex
import sys
from pathlib import Path

import pytest

from infctl.store.records.cluster import Drain
from tests.support.clusters.drills import ALLOW_DRILLS, Dev, failed
from tests.support.clusters.templated import templated

pytestmark = [pytest.mark.faults, pytest.mark.timeout(1200)]

NEVER_PAUSED = """
import sys
from infctl.store.keys import Keys
from infctl_daemon.node.main import main
Keys.controller_pause = property(lambda keys: keys.nodes + "@controller/elsewhere")
sys.exit(main(sys.argv[1:]))
"""
# On a busy machine a new group loads for longer than the drill's pause, and so the controller has nothing to do.
LONGER_PAUSE = """
import sys
from infctl.cli.entry import main
from infctl.client.drill import faults, replicas
faults.pause = lambda store, keys, pool, seconds, reason: replicas.pause(store, keys, pool, 25, reason)
sys.exit(main())
"""


@pytest.mark.simulated
async def test_a_pause_in_a_rollout_passes_on_a_live_cluster(tmp_path: Path) -> None:
    async with templated(tmp_path, nodes=1) as cluster:
        await cluster.apply_pool(2, cluster.template(drain=Drain()))  # no hand-over within the drill's streams
        await cluster.settled()
        (policy := tmp_path / "policy.yaml").write_text(ALLOW_DRILLS)
        assert (await cluster.cli("apply", "-f", str(policy), "--yes"))[0] == 0
        code, out, err = await cluster.cli("drill", "run", "pause-controller", "--untimed", "--yes", "-o", "json")
        assert (code, out and failed(json.loads(out))) == (0, []), err
        assert await cluster.store.get(cluster.keys.controller_pause) is None


@pytest.mark.long
def test_a_controller_that_ignores_its_pause_fails_its_drill(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("tests.support.clusters.drills.INFCTL", [sys.executable, "-c", LONGER_PAUSE])
    dev = Dev(tmp_path, INFCTL_NODED_COMMAND=shlex.join([sys.executable, "-c", NEVER_PAUSED]))
    code, report, output = dev.drill("pause-controller", "--fresh")
    assert code == 1 and [line.partition(":")[0] for line in failed(report)] == ["freeze controller took effect"], (
        output
    )

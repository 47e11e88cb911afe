"""`infctl serve --stop` does not claim to have stopped a process that survives SIGKILL."""

import json

import psutil
import pytest

from tests.support.clusters.serve import Home, serving

pytestmark = [pytest.mark.root]


def test_stop_names_a_process_that_survives(tmp_path, freezer):
    home = Home(tmp_path)
    with serving(home, "--engine=sim"):
        records = json.loads((tmp_path / "state/infctl/serve/0/processes.json").read_text())
        gateway = next(record["pid"] for record in records if record["name"] == "gateway")
        try:
            freezer.hold_thread(gateway)
            failed = home.run("serve", "--stop")
        finally:
            freezer.let_go()
        assert failed.returncode == 1
        assert f"gateway (pid {gateway}) survived SIGKILL" in failed.stderr
    assert not psutil.wait_procs(home.processes(), timeout=30)[1]

"""`infctl serve` as a container runs it: as pid 1, under an ASCII locale."""

import os
import subprocess

import psutil
import pytest

from tests.support.clusters.serve import INFCTL, Home


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="a pid namespace needs root")
def test_pid_1_reaps_and_stops(tmp_path):
    (tmp_path / "c.yaml").write_text("served-model-name: café\napi-key: clé\n", encoding="utf-8")
    home = Home(tmp_path, LC_ALL="C", PYTHONUTF8="0")
    argv = ["unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-c", '(sleep 600 &); exec "$@"', "sh"]
    argv += [*INFCTL, "serve", "--engine=sim", "--port=0", "--config=c.yaml"]
    with subprocess.Popen(argv, env=home.env, cwd=tmp_path, stdout=subprocess.PIPE, encoding="utf-8") as namespace:
        try:
            assert namespace.stdout.readline().startswith("serving café at")
            (init,) = psutil.Process(namespace.pid).children()
            (orphan,) = [child for child in init.children() if child.name() == "sleep"]
            orphan.kill()
            orphan.wait(10)
            init.terminate()
            assert namespace.wait(60) == 143
        finally:
            namespace.kill()

"""`infctl serve --install` with real pip. Its index is a folder with a small "SGLang" that runs the simulator."""

import os
import socket
import subprocess
import sys

import httpx
import pytest

from infctl.adapters.etcd_binary import find_etcd
from infctl_daemon.engine.sim.model import write_model
from tests.support.clusters.serve import INFCTL, Home, serving
from tests.support.clusters.serve_on_gpus import SERVER
from tests.support.engines.fake_toolchain import write_cuda, write_wheel
from tests.support.gpu import nvml
from tests.support.processes.terminal import Terminal

pytestmark = [pytest.mark.faults, pytest.mark.timeout(600)]


def interrupt_installation(home):
    """End the command while pip waits for its index."""
    with socket.create_server(("127.0.0.1", 0)) as index:
        index.settimeout(300)
        env = home.env | {"PIP_FIND_LINKS": f"http://127.0.0.1:{index.getsockname()[1]}/"}
        argv = [*INFCTL, "serve", "model", "--install"]
        with subprocess.Popen(argv, env=env, cwd=home.folder) as command, index.accept()[0]:
            command.terminate()
            assert command.wait() == 143
            assert not home.processes()


def test_an_interrupted_installation_is_not_used_and_the_next_one_serves(tmp_path):
    write_model(tmp_path / "model")
    write_wheel(tmp_path, SERVER.replace("sys.executable", repr(sys.executable)))
    home = Home(tmp_path, XDG_CACHE_HOME=str(tmp_path / "cache"), INFCTL_ETCD=str(find_etcd().path), SGLANG="")
    home.env |= {"PIP_CONFIG_FILE": os.devnull, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path), "no_proxy": "*"}
    gpus = nvml.Scenario(tmp_path, count=1)
    home.env |= {"LD_LIBRARY_PATH": str(nvml.library().parent), **gpus.env}
    home.env["PIP_TARGET"] = str(tmp_path / "elsewhere")
    (tmp_path / "sglang").mkdir()  # as a clone
    assert "too few free GPUs" in home.run("serve", "model", "--tp=8", "--install").stderr
    gpus.configure(driver="550.54.15")
    assert "need NVIDIA driver 580" in home.run("serve", "model", "--install").stderr
    gpus.forget("driver")
    with Terminal([*INFCTL, "serve", str(tmp_path / "model")], home.env) as terminal:
        terminal.answer("[y/N]", "n")
        assert terminal.end()[0] == 2
    assert not list(tmp_path.glob("cache/infctl/sglang*"))

    home.env["CUDA_HOME"] = str(tmp_path / "cuda")
    refused = home.run("serve", "model", "--install")
    assert refused.returncode == 2 and "hint: install cuda-toolkit-13" in refused.stderr
    write_cuda(tmp_path / "cuda")

    interrupt_installation(home)
    (packages,) = tmp_path.glob("cache/infctl/sglang-1.0.1-cuda/lib/*/site-packages")
    (packages / "sglang.py").touch()  # as if pip had come further
    refused = home.run("serve", "model")
    assert refused.returncode == 2 and "add --install" in refused.stderr

    with serving(home, "model", "--install") as started:
        assert "installing SGLang 1.0.1 for NVIDIA GPUs" in started.stderr
        body = {"prompt": "The", "max_tokens": 2}
        assert httpx.post(f"{home.url}/v1/completions", json=body, timeout=60, trust_env=False).status_code == 200
    assert not (packages / "sglang.py").exists()

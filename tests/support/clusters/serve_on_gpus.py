"""Runs `infctl serve` on fake GPUs, with an "SGLang" that records its launch and then runs the simulator."""

import contextlib
import json
import sys

from infctl_daemon.engine.sim.model import write_model
from tests.support.clusters.serve import Home, serving
from tests.support.engines.fake_toolchain import install
from tests.support.gpu import nvml

SERVER = """
import json, os, sys
with open("launch.new", "w") as file:
    json.dump({"argv": sys.argv, "env": dict(os.environ)}, file)
os.rename("launch.new", "launch.json")
start = sys.argv.index("--uvicorn-access-log-exclude-prefixes")
flags = [*sys.argv[1:start], *sys.argv[start + 4 :], "--random-seed=42", "--max-running-requests=2048"]
os.execv(sys.executable, [sys.executable, "-m", "infctl_daemon.engine.sim", *flags])
"""
VARIABLES = {"A_VENDORS_OWN": "1", "HF_TOKEN": "hf_private", "ALL_PROXY": "http://me:private@127.0.0.1:9"}


@contextlib.contextmanager
def launch_on_gpus(folder, gpus, *flags):
    write_model(folder / "model")
    install(folder, "0.0.0.dev1+gabc")
    (folder / "sglang/__init__.py").write_text("")
    (folder / "sglang/launch_server.py").write_text(SERVER)
    home = Home(folder, PYTHONPATH=str(folder), LD_LIBRARY_PATH=str(nvml.library().parent), **gpus.env, **VARIABLES)
    with serving(home, "model", "--python", sys.executable, *flags) as started:
        home.notes = started.stderr
        home.launch = json.loads((folder / "launch.json").read_text())
        yield home

"""`infctl serve` as pid 1, in its container image, in Slurm jobs, and on hosts that share a home."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import psutil
import pytest

from infctl.adapters.etcd_binary import find_etcd
from infctl.config.context import cache_home, load_contexts
from tests.support.clients.frames import parse_frames
from tests.support.clusters.serve import INFCTL, Home, serving
from tests.support.needs import need
from tests.support.processes.host_settings import drop_capabilities, find_host_access
from tests.support.processes.podman import CHECKOUT, private_podman
from tests.support.processes.wait import wait_for

pytestmark = [pytest.mark.faults, pytest.mark.timeout(900)]
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="namespaces need root")
BIN = Path(sys.executable).parent
TOKENS = 600  # they take longer than a stopping gateway waits
SIM = ("--engine=sim", "--sim-decode-seconds=0.02")


@contextlib.contextmanager
def streaming(url, *launcher):
    """Run the block in mid-stream. Afterwards the stream has ended normally, and the list holds its text."""
    body = {"model": "any", "prompt": "The", "max_tokens": TOKENS, "temperature": 0, "ignore_eos": True, "stream": True}
    argv = [*launcher, "curl", "-sN", "--noproxy", "*", "--max-time", "300", "--json", json.dumps(body)]
    text = []
    with subprocess.Popen([*argv, f"{url}/v1/completions"], stdout=subprocess.PIPE, text=True) as curl:
        first_line = curl.stdout.readline()
        yield text
        frames = parse_frames(first_line + curl.stdout.read())
    assert "error" not in frames[-1], frames[-1]
    assert frames[-1]["choices"][0]["finish_reason"] == "length"
    text.append("".join(frame["choices"][0]["text"] for frame in frames))


@contextlib.contextmanager
def running(argv, home):
    """Yield a command that serves in the foreground, and its URL."""
    with subprocess.Popen(argv, env=home.env, cwd=home.folder, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process, process.stdout.readline().split()[-1]
        finally:
            process.terminate()


def get_ready_status(url):
    return httpx.get(f"{url}/ready", trust_env=False, timeout=60).status_code


def find_child(process, flag):
    (child,) = [child for child in psutil.Process(process.pid).children() if flag in child.cmdline()]
    return child


def test_sigterm_drains_and_a_second_one_stops(tmp_path):
    home = Home(tmp_path)
    argv = [*INFCTL, "serve", *SIM, "--port=0"]
    with running(argv, home) as (serve, url):
        body = {"prompt": "The", "max_tokens": 4000, "ignore_eos": True, "stream": True}
        with httpx.stream("POST", f"{url}/v1/completions", json=body, trust_env=False, timeout=60) as response:
            serve.terminate()
            wait_for(lambda: get_ready_status(url) == 503)
            serve.terminate()
            assert b'"error"' in response.read()
        assert serve.wait(120) == 143
    with running(argv, home) as (serve, url):
        with streaming(url):
            assert get_ready_status(url) == 200  # the unfinished drain is forgotten
            serve.terminate()
        assert serve.wait(120) == 143
    assert not psutil.wait_procs(home.processes(), timeout=30)[1]


@pytest.mark.long
def test_a_stream_outlasts_an_undrain_and_an_etcd_stall_after_sigterm(tmp_path):
    home = Home(tmp_path)
    argv = [*INFCTL, "serve", "--engine=sim", "--sim-decode-seconds=0.04", "--port=0"]
    with running(argv, home) as (serve, url):
        etcd = find_child(serve, "--data-dir")
        with streaming(url):
            serve.terminate()
            wait_for(lambda: get_ready_status(url) == 503)
            home.infctl("undrain", "gateway/local")
            wait_for(lambda: get_ready_status(url) == 503)
            etcd.suspend()
            time.sleep(7)  # longer than a read waits
            etcd.resume()
        assert serve.wait(120) == 143


@pytest.mark.long
def test_sigterm_does_not_wait_for_a_gateway_that_has_exited(tmp_path):
    home = Home(tmp_path)
    with running([*INFCTL, "serve", *SIM, "--port=0"], home) as (serve, _):
        gateway = find_child(serve, "--listen")
        try:
            gateway.suspend()
            wait_for(lambda: not json.loads(home.infctl("get", "gateways", "-o", "json"))["items"])
            serve.terminate()
            time.sleep(2)  # the drain begins
            gateway.kill()
            assert serve.wait(60) == 143
        finally:
            home.infctl("serve", "--stop")
    assert not psutil.wait_procs(home.processes(), timeout=30)[1]


def test_jobs_on_one_host_use_their_own_clusters(tmp_path):
    jobs = {name: Home(tmp_path, SLURM_JOB_ID=job_id) for name, job_id in (("first", "1"), ("second", "2"))}

    def start(name):
        jobs[name].infctl("serve", name, *SIM, "--port=0", "--detach")

    try:
        with ThreadPoolExecutor() as threads:
            list(threads.map(start, jobs))
        assert Home(tmp_path, SLURM_JOB_ID="3").infctl("serve", "--stop") == "nothing was running\n"
        for name, job in jobs.items():
            assert list(job.groups()) == [f"{name}-0"]
            assert "etcd" in job.infctl("serve", "--stop")
    finally:
        for job in jobs.values():
            job.run("serve", "--stop")
    assert not load_contexts(tmp_path / "config/infctl/config.toml").contexts


@needs_root
@pytest.mark.long
def test_hosts_with_one_home(tmp_path):
    first = Home(tmp_path)
    second = Home(tmp_path)
    second.launcher = ("unshare", "--uts", "sh", "-c", 'hostname second.example && exec "$@"', "sh")
    with serving(first, "first", *SIM):
        with serving(second, "second", *SIM):
            assert list(second.groups()) == ["second-0"]
        assert first.groups()["first-0"]["ready"]


@pytest.fixture
def slurm(tmp_path):
    """Yield a home whose commands run in the namespaces of a Slurm node."""
    packages = cache_home() / "slurm"
    need("" if (packages / "complete").exists() else "run `make slurm`")
    home = Home(tmp_path, SLURM_CONF=str(tmp_path / "slurm.conf"), PATH=f"{BIN}:{os.environ['PATH']}")
    namespaces = ("--net", "--mount", "--pid", "--uts", "--ipc")
    script = CHECKOUT / "tests/support/processes/boot_slurm.sh"
    setpriv = drop_capabilities(has_own_network=True)
    argv = [*setpriv, "unshare", *namespaces, "--kill-child", "--mount-proc", script, packages, tmp_path]
    with subprocess.Popen(argv, env=home.env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as node:
        assert node.stdout.readline() == "ready\n"
        (init,) = psutil.Process(node.pid).children()
        assert find_host_access(init.pid) == []
        home.launcher = (*setpriv, "nsenter", f"--target={init.pid}", "--wd", *namespaces)
        yield home


@needs_root
def test_sbatch_script_through_a_killed_rank(slurm):
    def run(*argv):
        return subprocess.check_output([*slurm.launcher, *argv], env=slurm.env, text=True, timeout=120).strip()

    def read_output(job):
        return "".join(path.read_text() for path in slurm.folder.glob(f"slurm-{job}.out"))

    def wait_for_url(job):
        return wait_for(lambda: re.search(r"serving \w+ at (\S+)", read_output(job)))[1]

    submit = ("sbatch", "--parsable", CHECKOUT / "configs/serve.sbatch")
    job = run(*submit, "first", *SIM, "--replicas=2", "--sim-decode-seconds=0.05")  # a stream must outlast `srun`
    neighbour = run(*submit, "second", *SIM)
    url = wait_for_url(job)
    wait_for_url(neighbour)

    def list_streams():
        return json.loads(run("srun", f"--jobid={job}", "--overlap", "infctl", "get", "streams", "-o", "json"))["items"]

    slurm.env["SLURM_JOB_ID"] = job
    groups = slurm.groups()
    with streaming(url, *slurm.launcher) as recovered:
        (stream,) = wait_for(list_streams)
        engine = groups[stream["status"]["group"]]["pid"]
        run("pkill", "-KILL", f"--parent={engine}", "--full", "::scheduler")
    assert "stream.migrat" in slurm.infctl("get", "events")

    with streaming(url, *slurm.launcher) as uninterrupted:
        run("scancel", neighbour)
        run("scancel", "--batch", "--signal=TERM", job)
    assert recovered == uninterrupted
    wait_for(lambda: not run("squeue", "--noheader"))
    wait_for(lambda: not re.search("infctl-|python|::|etcd", run("ps", "-e", "-o", "comm")))
    assert not load_contexts(slurm.folder / "config/infctl/config.toml").contexts


def test_containerfile(tmp_path):
    wheels = tmp_path / "wheels"
    pip = [sys.executable, "-m", "pip"]
    subprocess.run([*pip, "wheel", "--quiet", "--wheel-dir", wheels, CHECKOUT, "uv"], check=True, timeout=600)
    with private_podman() as podman:
        # The build has no network: its packages and etcd come from this folder.
        shutil.copy(find_etcd().path, wheels / "etcd")
        python = Path(sys.executable).resolve()
        path = f"{python.parent}:/usr/bin:{wheels}"
        offline = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(wheels), "UV_OFFLINE": "1", "UV_FIND_LINKS": str(wheels)}
        podman.import_image("localhost/base", PATH=path, **offline)
        volumes = [f"--volume={volume}" for volume in (*podman.volumes, f"{wheels}:{wheels}:ro")]
        options = ["--isolation=chroot", "--layers=false", "--build-arg=BASE=localhost/base", "--tag=localhost/infctl"]
        podman.run("build", *options, *volumes, "--file", CHECKOUT / "configs/Containerfile", wheels)

        argv = ["podman", "run", "--rm", "--name=serve", "localhost/infctl", *SIM, "--port=0"]
        with running(argv, Home(tmp_path, **podman.env)) as (container, url):
            assert "Ready" in podman.run("exec", "serve", "infctl", "get", "groups")
            init = psutil.Process(int(podman.run("inspect", "--format={{.State.Pid}}", "serve")))
            with streaming(url):
                (rank,) = [child for child in init.children(recursive=True) if "::sched" in child.name()]
                rank.kill()
            wait_for(lambda: all(child.status() != psutil.STATUS_ZOMBIE for child in init.children()))
            with streaming(url):
                podman.run("stop", "--time=100", "serve")
            assert container.wait(60) == 143


@pytest.mark.long
@needs_root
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

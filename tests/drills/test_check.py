"""`infctl drill check` against `infctl serve` with simulated engines."""

import json
import subprocess
import time

import httpx
import psutil
import pytest

from tests.support.clusters.serve import INFCTL, Home, serving
from tests.support.gpu.nvml import Scenario, library

pytestmark = [pytest.mark.faults, pytest.mark.timeout(600)]

ONE_REPLICA = ("--engine", "sim", "--max-running-requests", "4")
TWO_REPLICAS = (*ONE_REPLICA, "--replicas", "2")
POLICY = {"apiVersion": "infctl/v1", "kind": "Policy", "metadata": {"name": "default"}}
API_KEY = "planted-api-key"
KEY_FROM_FILE = f"{API_KEY}\r\n"
ENVIRONMENT = {"INFCTL_API_KEY": KEY_FROM_FILE, "HF_TOKEN": "planted-token", "SGLANG_NOTE": "planted-value"}
GPU_IS_LOST = 15


def check(home):
    return ("drill", "check", "--yes", "-f", str(home.folder / "report.json"))


def read_steps(home):
    return {step["name"]: step for step in json.loads((home.folder / "report.json").read_text())["steps"]}


def read_results(home):
    return {name: step["result"] for name, step in read_steps(home).items()}


def read_launches(home):
    return {status["launch"] for status in home.groups().values()}


def has_no_policy(home):
    return "no policy is set" in home.run("policy", "get").stderr


def test_every_step_runs_after_a_failed_one_and_the_report_has_no_secret(tmp_path):
    gpus = Scenario(tmp_path, count=2)
    gpus.gpu(0, name="H200")
    gpus.gpu(1, ret=GPU_IS_LOST)
    home = Home(tmp_path, **ENVIRONMENT)
    with serving(home, *TWO_REPLICAS, "--api-key", API_KEY, "--kv-store", "kv", "--sim-decode-seconds", "0.002"):
        headers = {"authorization": f"Bearer {API_KEY}"}
        for group in home.groups():  # the second loads the prompt from the store
            body = {"prompt": "planted prompt " * 100, "max_tokens": 32}
            pinned = headers | {"x-infctl-group": group}
            response = httpx.post(f"{home.url}/v1/completions", json=body, headers=pinned, timeout=60, trust_env=False)
            response.raise_for_status()
        nvml = ("--nvml-library", str(library()))
        process = home.run(*check(home), "--force", *nvml, CUDA_VISIBLE_DEVICES="planted-devices", **gpus.env)
        assert has_no_policy(home)
    results = read_results(home)
    move = results.pop("move")  # at this speed, the answer may end first
    assert move in ("passed", "skipped"), process.stdout
    assert results == {
        "doctor": "passed",
        "nvml": "failed",
        "parity": "passed",
        "throughput": "measured",
        "kill": "passed",
        "kv-store": "passed",
    }, process.stdout
    assert process.returncode == 1 and "the GPU is lost" in process.stdout
    text = (tmp_path / "report.json").read_text()
    assert "planted" not in text + process.stdout + process.stderr
    (group, _) = json.loads(text)["setup"]["groups"]
    assert group["engineVersion"] and group["spec"]["engineArgs"] == ["--sim-decode-seconds", "0.002"]
    assert "SGLANG_NOTE" in group["spec"]["env"]
    assert read_steps(home)["nvml"]["readings"]["nvml"]["gpus"][0]["name"] == "H200"


@pytest.mark.simulated
def test_what_cannot_run_is_skipped_and_says_how_to_enable_it(tmp_path):
    home = Home(tmp_path)
    with serving(home, *ONE_REPLICA, "--api-key", API_KEY):
        launches = read_launches(home)
        unconfirmed = home.run("drill", "check", "--force", "-f", str(tmp_path / "report.json"))
        assert unconfirmed.returncode == 2 and "--yes" in unconfirmed.stderr
        assert "all requests wait" in unconfirmed.stderr and not (tmp_path / "report.json").exists()
        (tmp_path / "file").touch()
        unwritable = home.run("drill", "check", "--force", "--yes", "-f", str(tmp_path / "file/report.json"))
        assert (unwritable.returncode, unwritable.stdout) == (2, "")
        two_keys = home.run(*check(home), INFCTL_API_KEY=KEY_FROM_FILE * 2)
        assert (two_keys.returncode, two_keys.stdout) == (2, "")
        assert "INFCTL_API_KEY" in two_keys.stderr and API_KEY not in two_keys.stderr
        keyless = home.run(*check(home))
        assert keyless.returncode == 0 and "says little about the model" in keyless.stderr
        assert read_launches(home) == launches
    hints = {name: step["hint"] for name, step in read_steps(home).items() if step["result"] == "skipped"}
    assert all("INFCTL_API_KEY" in hints[name] for name in ("parity", "move", "throughput"))
    assert "--force" in hints["kill"] and "--kv-in-memory" in hints["kv-store"]


@pytest.mark.simulated
def test_a_frozen_gateway_is_named_after_two_minutes_and_the_run_goes_on(tmp_path):
    home = Home(tmp_path)
    with serving(home, *ONE_REPLICA):
        records = json.loads((tmp_path / "state/infctl/serve/0/processes.json").read_text())
        (gateway,) = [psutil.Process(record["pid"]) for record in records if record["name"] == "gateway"]
        gateway.suspend()
        try:
            process = home.run(*check(home), "--force")
        finally:
            gateway.resume()
    assert process.returncode == 1 and "gateway/local did not answer a chat within 120 s" in process.stdout
    hints = {name: step["hint"] for name, step in read_steps(home).items() if step["result"] == "failed"}
    assert all(hints[name] for name in ("parity", "throughput", "kill"))
    assert read_results(home)["kv-store"] == "skipped"


@pytest.mark.simulated
def test_the_results_are_printed_if_files_cannot_be_written_any_more(tmp_path):
    home = Home(tmp_path)
    report = tmp_path / "reports/report.json"
    argv = [*INFCTL, "drill", "check", "--yes", "-f", str(report)]
    with (
        serving(home, *ONE_REPLICA, "--sim-decode-seconds", "0.002"),
        subprocess.Popen(argv, env=home.env, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process,
    ):
        while not report.exists():
            assert process.poll() is None
            time.sleep(0.01)
        for folder in (report.parent, tmp_path / "state/infctl/drills"):  # unlike a folder's mode, this stops root too
            folder.rename(folder.with_suffix(".old"))
            folder.touch()
        output, errors = process.communicate(timeout=300)
    assert process.returncode == 1 and "NotWritten" in errors, output + errors
    assert "PASSED   parity" in output and "kv-store" in output and "the report is" not in output


@pytest.mark.long
@pytest.mark.simulated
def test_the_only_replica_is_killed_although_it_loads_for_minutes(tmp_path):
    home = Home(tmp_path)
    with serving(home, *ONE_REPLICA, "--sim-load-seconds", "200"):
        output = home.infctl(*check(home), "--force")
        steps = read_steps(home)
        assert steps["kill"]["result"] == "passed", output
        assert steps["move"]["result"] == "skipped" and "--replicas 2" in steps["move"]["hint"]
        home.infctl("apply", "-f", "-", stdin=json.dumps(POLICY | {"spec": {"drills": {"enabled": True}}}))
        assert "error budget" in home.run("drill", "check", "--dry-run").stderr


@pytest.mark.long
@pytest.mark.simulated
def test_an_aborted_run_has_its_report_and_restores_the_policy(tmp_path):
    home = Home(tmp_path)
    with serving(home, *TWO_REPLICAS, "--sim-load-seconds", "30"):
        home.infctl("apply", "-f", "-", stdin=json.dumps(POLICY | {"spec": {"gpuReset": {"perDay": 3}}}))
        before = home.infctl("policy", "get")
        argv = [*INFCTL, *check(home), "--force"]
        with subprocess.Popen(argv, env=home.env, stdin=subprocess.DEVNULL) as process:
            while all(status["ready"] for status in home.groups().values()):
                assert process.poll() is None
                time.sleep(5)
            home.infctl("drill", "abort")
            assert process.wait(60) == 143
        assert home.infctl("policy", "get") == before
        home.wait_ready()
    results = read_results(home)
    assert [results[name] for name in ("move", "kill", "kv-store")] == ["passed", "stopped", "stopped"]

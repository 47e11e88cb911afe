"""The demo passes for each fault, and fails with each of three sabotaged gateways."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters.drills import living
from tests.support.processes.command import DEFAULT_SIGINT

pytestmark = [pytest.mark.faults, pytest.mark.timeout(240)]

KEYS = [
    "engine", "fault", "tokens", "lost", "repeated", "exact", "gap_ms", "net_gap_ms", "prefill_ms", "detect_ms",
    "replayed_tokens", "launch_before", "launch_after", "generation_before", "generation_after",
    "requests_after_notice",
]  # fmt: skip
SABOTAGE = Path(__file__).parents[2] / "support" / "fakes" / "sabotage.py"
TOKENS = 130
AT = 30  # five seconds in which the fault has to come, also where its driver stands still for two


def environment(tmp_path: Path, **more: str) -> dict[str, str]:
    return {
        **os.environ,
        "HOME": str(tmp_path),
        "TMPDIR": str(tmp_path),
        "XDG_STATE_HOME": str(tmp_path / "state"),
        "XDG_CONFIG_HOME": str(tmp_path / "config"),
        **more,
    }


def run_demo(tmp_path: Path, *args: str, **env: str) -> subprocess.CompletedProcess[str]:
    argv = [sys.executable, "-m", "infctl.cli.entry", "demo", "--tokens", str(TOKENS), "--at", str(AT), *args]
    return subprocess.run(argv, capture_output=True, text=True, timeout=140, env=environment(tmp_path, **env))


def report_of(process: subprocess.CompletedProcess[str]) -> dict[str, Any]:
    assert process.stdout, process.stderr
    report: dict[str, Any] = json.loads(process.stdout)
    return report


@pytest.mark.parametrize(
    "fault",
    [
        "kill-rank",
        pytest.param("freeze-rank", marks=pytest.mark.long),
        pytest.param("kill-group", marks=pytest.mark.long),
    ],
)
def test_the_stream_outlives_its_worker(tmp_path: Path, fault: str) -> None:
    process = run_demo(tmp_path, "--fault", fault, "--json")
    assert process.returncode == 0, process.stderr
    report = report_of(process)
    assert list(report) == KEYS
    assert (report["engine"], report["fault"], report["tokens"]) == ("sim", fault, TOKENS)
    assert (report["lost"], report["repeated"], report["exact"]) == (0, 0, True)
    assert report["launch_after"] != report["launch_before"]
    assert report["generation_after"] == report["generation_before"] + 1
    assert report["requests_after_notice"] == 0
    assert report["replayed_tokens"] > AT
    # a busy machine may take its time, but not for ever
    assert 0 <= report["detect_ms"] < 30_000 and report["gap_ms"] < 30_000
    assert report["net_gap_ms"] == pytest.approx(report["gap_ms"] - report["prefill_ms"], abs=0.2)
    assert living(tmp_path) == []
    assert not list(tmp_path.glob("infctl-demo-*"))


@pytest.mark.long
def test_without_a_fault_nothing_moves(tmp_path: Path) -> None:
    process = run_demo(tmp_path, "--fault", "none", "--json")
    assert process.returncode == 0, process.stderr
    report = report_of(process)
    assert list(report) == KEYS
    assert report["launch_after"] == report["launch_before"]
    assert report["generation_after"] == report["generation_before"]
    assert report["gap_ms"] is report["detect_ms"] is report["prefill_ms"] is None
    assert report["replayed_tokens"] == 0


def test_text_report_for_several_streams(tmp_path: Path) -> None:
    process = run_demo(tmp_path, "--streams", "4")
    assert process.returncode == 0, process.stderr
    for word in (
        "timeline",
        "SIGKILL",
        "fault notice",
        "process-exited",  # by its pidfd, and not by its silence
        "new epoch",
        f"tokens {4 * TOKENS}, lost 0, repeated 0",
        "PASSED",
    ):
        assert word in process.stdout
    assert "simulated" in process.stderr
    assert process.stdout.lstrip().startswith("timeline")  # and not the simulator's random words
    assert re.search(rf"(?s)streaming {TOKENS} tokens.*SIGKILL.*\n\.+\n.*ended after {TOKENS} tokens", process.stderr)


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param("epoch-check-off", marks=pytest.mark.long),
        "replay-cut-off-by-one",
        pytest.param("limits-not-adjusted", marks=pytest.mark.long),
    ],
)
def test_sabotaged_gateway_fails_the_demo(tmp_path: Path, kind: str) -> None:
    command = shlex.join([sys.executable, str(SABOTAGE), kind])
    process = run_demo(tmp_path, "--json", INFCTL_GATEWAY_COMMAND=command)
    assert process.returncode == 1, process.stderr
    report = report_of(process)
    assert not report["exact"]
    assert "problem:" in process.stderr
    # it failed by the verdict, after a real migration, not because the launcher broke the start
    assert report["replayed_tokens"] > AT


@pytest.mark.long
def test_late_frames_alone_do_no_harm(tmp_path: Path) -> None:
    command = shlex.join([sys.executable, str(SABOTAGE), "late-frames"])
    process = run_demo(tmp_path, "--json", INFCTL_GATEWAY_COMMAND=command)
    assert process.returncode == 0, process.stderr


@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGINT, 130), pytest.param(signal.SIGTERM, 143, marks=pytest.mark.long)]
)
def test_interrupted_demo_cleans_up(tmp_path: Path, number: signal.Signals, code: int) -> None:
    argv = [*DEFAULT_SIGINT, sys.executable, "-m", "infctl.cli.entry", "demo", "--tokens", "200"]
    with open(tmp_path / "out", "wb") as out, open(tmp_path / "err", "wb") as err:
        process = subprocess.Popen(argv, stdout=out, stderr=err, env=environment(tmp_path))
    try:
        deadline = time.monotonic() + 60
        while b"streaming" not in (tmp_path / "err").read_bytes() and time.monotonic() < deadline:
            assert process.poll() is None, (tmp_path / "err").read_text()
            time.sleep(0.1)
        process.send_signal(number)
        assert process.wait(60) == code, (tmp_path / "err").read_text()
    finally:
        if process.poll() is None:
            process.kill()
            process.wait(10)
    assert living(tmp_path) == []
    assert not list(tmp_path.glob("infctl-demo-*"))

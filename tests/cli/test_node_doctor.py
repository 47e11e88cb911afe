"""`infctl node doctor` on fake host directories, with a fake NVML subprocess."""

import asyncio
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from infctl.client.diagnose.host_doctor import DoctorOptions, examine, read
from infctl.domain.errors import InfctlError
from infctl.view.doctor.host_report import HostCheckView, hints, host_report, rows
from infctl_daemon.proc import procfs
from tests.cli.schemas import FOLDER
from tests.cli.shell import doctor

GPU = {"index": 0, "pci": "00000000:1b:00", "uuid": "GPU-a", "name": "H200", "owners": [], "recovery_action": 0}


@pytest.fixture
def host(tmp_path: Path) -> Path:
    """A host with one GPU on its bus, a loaded module and an empty kernel log."""
    device = tmp_path / "host/sys/bus/pci/devices/0000:1b:00.0"
    device.mkdir(parents=True)
    (device / "vendor").write_text("0x10de\n")
    (device / "class").write_text("0x030200\n")
    (tmp_path / "host/proc/driver/nvidia").mkdir(parents=True)
    (tmp_path / "host/proc/driver/nvidia/version").write_text("NVRM version: NVIDIA UNIX  580.65.06  Release\n")
    (tmp_path / "host/dmesg").write_text("")
    return tmp_path / "host"


def child(folder: Path, body: str) -> str:
    """A command that prints as the NVML child does."""
    script = folder / "child.py"
    script.write_text(f"import json, sys, time\n{body}\n")
    return f"{sys.executable} {script}"


def sample(**changes: Any) -> str:
    message = {"kind": "sample", "sample": {"at": 1.0, "driver": "580.65.06", "gpus": [GPU | changes]}}
    # it stays, as the real one does, until its standard input ends
    return f"print(json.dumps({message!r}), flush=True)\nsys.stdin.read()"


def run_doctor_module(host: Path, body: str, *more: str, deadline: float = 20.0) -> tuple[int, dict[str, Any]]:
    """The daemon's module itself: (exit code, report)."""
    argv = [sys.executable, "-m", "infctl_daemon.gpu.doctor", "--json", f"--deadline={deadline}", "--root", str(host),
            "--kernel-log", str(host / "dmesg"), "--child", child(host, body),
            "--state-dir", str(host), *more]  # fmt: skip
    process = subprocess.run(argv, capture_output=True, text=True, timeout=50)
    return process.returncode, json.loads(process.stdout)


def answers(report: dict[str, Any]) -> dict[str, str]:
    return {check["check"]: check["answer"] for check in report["checks"]}


def test_host_without_nvidia_exits_0() -> None:
    if Path("/proc/driver/nvidia/version").exists():
        pytest.skip("this host has an NVIDIA driver")
    process = doctor(INFCTL_ENDPOINTS="127.0.0.1:1")
    assert (process.returncode, process.stderr) == (0, "")
    assert "no NVIDIA GPU on this host" in process.stdout
    as_json = doctor("-o", "json")
    document = json.loads(as_json.stdout)
    jsonschema.Draft202012Validator(json.loads((FOLDER / "host-report.json").read_text())).validate(document)
    assert document["answer"] == "unknown"
    assert doctor("-o", "yaml").stdout.startswith("apiVersion: infctl/v1\n")


@pytest.mark.parametrize(
    "words", [["-o", "xml"], ["--canary", "4"], ["--deadline", "soon"], ["--canary-deadline", "0"]], ids=" ".join
)
def test_a_wrong_command_line_is_refused(words: list[str]) -> None:
    assert doctor(*words).returncode == 2


def test_a_healthy_gpu_is_ok_and_its_child_is_gone(host: Path) -> None:
    code, report = run_doctor_module(host, sample())
    by_check = answers(report)
    assert (code, report["answer"]) == (0, "ok"), report
    assert {"driver", "nvml", "gpu-count", "gpu", "recovery-action", "kernel-log", "stuck-process"} <= set(by_check)
    assert not any("child.py" in procfs.title(int(pid)) and str(host) in procfs.title(int(pid)) for pid in pids())


def pids() -> list[str]:
    return [name for name in os.listdir("/proc") if name.isdigit()]


def test_hung_driver_is_bad_and_other_checks_still_run(host: Path) -> None:
    (host / "dmesg").write_text("NVRM: Xid (PCI:0000:1b:00): 79, pid=1, GPU has fallen off the bus.\n")
    code, report = run_doctor_module(host, "time.sleep(600)", deadline=1.5)
    by_check = answers(report)
    assert (code, by_check["nvml"], by_check["kernel-log"], by_check["driver"]) == (1, "bad", "bad", "ok")


@pytest.mark.parametrize(
    ("body", "check", "answer"),
    [
        (sample(recovery_action=2), "recovery-action", "bad"),
        (sample(error=15), "gpu", "bad"),
        ("print(json.dumps({'kind': 'init', 'error': 18, 'text': 'mismatch'}))", "driver-mismatch", "bad"),
        ("sys.stdout.buffer.write(bytes(range(256)) * 5000); raise SystemExit(3)", "nvml", "unknown"),
        ("raise SystemExit('no module')", "nvml", "unknown"),
        (sample(pci="00000000:99:00"), "gpu-count", "bad"),
    ],
    ids=["asks-for-reboot", "lost", "mismatch", "junk", "crash", "not-the-one-on-the-bus"],
)
def test_driver_results_are_reported(host: Path, body: str, check: str, answer: str) -> None:
    code, report = run_doctor_module(host, body)
    assert (code, answers(report)[check]) == (1 if answer == "bad" else 0, answer)


def test_missing_kernel_log_is_unknown(host: Path) -> None:
    (host / "dmesg").unlink()
    code, report = run_doctor_module(host, sample())
    assert (code, answers(report)["kernel-log"]) == (0, "unknown")


FAKE = Path(__file__).parent.parent / "support/gpu/fake_torch"


def test_a_canary_does_not_run_beside_a_process_on_the_gpu(host: Path) -> None:
    _, report = run_doctor_module(
        host, sample(owners=[{"pid": os.getpid(), "memory": 2**34}]), "--canary", "3", "--python", "/nowhere"
    )
    canaries = [check for check in report["checks"] if check["check"].startswith("canary")]
    assert [(c["check"], c["answer"]) for c in canaries] == [("canary-2", "unknown"), ("canary-3", "unknown")]
    assert all(f"in use by pid {os.getpid()}" in c["message"] for c in canaries)


def test_a_canary_that_fails_is_bad_and_names_the_gpu(host: Path) -> None:
    python = host / "python"
    python.write_text(
        '#!/bin/sh\necho \'{"phase": "context"}\'\necho \'{"ok": false, "why": "wrong product"}\'\nexit 1\n'
    )
    python.chmod(0o755)
    code, report = run_doctor_module(host, sample(), "--canary", "2", "--python", str(python))
    (check,) = [check for check in report["checks"] if check["check"] == "canary-2"]
    assert (code, check["answer"], check["gpu"], check["message"]) == (1, "bad", GPU["pci"], "wrong product")


async def test_report_larger_than_the_pipe_buffer_is_complete(host: Path) -> None:
    line = "NVRM: Xid (PCI:0000:{:02x}:00): {}, pid=7, name=x, " + "word " * 20 + "\n"
    (host / "dmesg").write_text("".join(line.format(n % 8, n) for n in range(1, 500)))
    more = ("--root", str(host), "--child", child(host, sample()))
    report = await examine(DoctorOptions(kernel_log=str(host / "dmesg"), more=more))
    assert sum(check.check == "kernel-log" for check in report.checks) == 499


async def test_cancelling_the_doctor_stops_its_children(host: Path) -> None:
    """As by Ctrl-C; what it started goes with it."""
    more = ("--root", str(host), "--child", child(host, "time.sleep(600)"), "--kernel-log", str(host / "dmesg"))
    task = asyncio.create_task(examine(DoctorOptions(deadline=60.0, more=more)))
    deadline = time.monotonic() + 60.0
    while not running_children(host):
        assert time.monotonic() < deadline
        await asyncio.sleep(0.05)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    deadline = time.monotonic() + 60.0
    while running_children(host):
        assert time.monotonic() < deadline
        await asyncio.sleep(0.05)


def running_children(host: Path) -> list[str]:
    """Children of the doctor that still run."""
    children = []
    for pid in pids():
        try:
            words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        except OSError:
            continue
        if str(host / "child.py").encode() in words:
            children.append(pid)
    return children


@pytest.mark.parametrize("out", [b"", b"[]", b'{"host": 1}', b'{"host": "h", "checks": [{}], "answer": "ok"}', b"\xff"])
def test_no_report_is_an_error_with_its_reason(out: bytes) -> None:
    with pytest.raises(InfctlError) as caught:
        read(out, -9, "last words")
    assert caught.value.reason == "NoReport"
    assert "signal 9" in caught.value.message
    assert "last words" in caught.value.message


def test_table_ends_with_bad_checks_and_hints_are_unique() -> None:
    def check(name: str, answer: Any, hint: str | None = None) -> HostCheckView:
        return HostCheckView(check=name, answer=answer, gpu=None, message="m", hint=hint)

    view = host_report("h", 5.0, [check("a", "bad", "do"), check("b", "ok"), check("c", "unknown", "see"),
                                  check("a", "bad", "do"), check("d", "ok")])  # fmt: skip
    assert [row[:2] for row in rows(view)] == [
        ("OK", "b"), ("OK", "d"), ("UNKNOWN", "c"), ("BAD", "a"), ("BAD", "a")]  # fmt: skip
    assert hints(view) == ["c: see", "a: do"]
    assert view.answer == "bad"

"""`infctl xid` without a cluster, on any log format and on a growing log."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cli.schemas import FOLDER
from tests.support.gpu.kernel_lines import samples

RunXid = Callable[..., "subprocess.CompletedProcess[str]"]
HEAD = "NVRM: Xid (PCI:0000:3b:00): "
ARGV = [sys.executable, "-m", "infctl.cli.entry", "xid"]


@pytest.fixture
def env(tmp_path: Path) -> dict[str, str]:
    """Nothing that names a cluster, and stdout buffered as a user has it."""
    clean = {k: v for k, v in os.environ.items() if not k.startswith(("INFCTL_", "PYTHONUNBUFFERED"))}
    return {**clean, "HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path / "config")}


@pytest.fixture
def xid(env: dict[str, str]) -> RunXid:
    def run(*words: str, stdin: str | bytes = "") -> subprocess.CompletedProcess[str]:
        data = stdin if isinstance(stdin, bytes) else stdin.encode()
        process = subprocess.run([*ARGV, *words], input=data, capture_output=True, timeout=30, env=env)
        return subprocess.CompletedProcess(
            process.args, process.returncode, process.stdout.decode(), process.stderr.decode()
        )

    return run


def validate(document: object, name: str) -> None:
    import jsonschema

    jsonschema.Draft202012Validator(json.loads((FOLDER / name).read_text())).validate(document)


def test_a_number_is_explained(xid: RunXid) -> None:
    process = xid("explain", "79")
    assert (process.returncode, process.stderr) == (0, "")
    assert process.stdout.startswith("Xid 79: GPU fell off the bus\n  Class       reboot: ")
    assert "Catalogue   " in process.stdout


@pytest.mark.parametrize("words", [["12028", "--sxid"], ["sxid-12028"], ["SXid 12028"]])
def test_sxid_spellings(xid: RunXid, words: list[str]) -> None:
    assert xid("explain", *words).stdout.startswith("SXid 12028: egress")


def test_documents_match_the_schema(xid: RunXid) -> None:
    for number in ("79", "149", "99999", "sxid-12020"):
        process = xid("explain", number, "-o", "json")
        assert (process.returncode, process.stderr) == (0, "")
        validate(json.loads(process.stdout), "xid.json")
    assert len(json.loads(xid("explain", "150", "-o", "json").stdout)["nvlinkEvents"]) == 1
    assert "class: reboot\n" in xid("explain", "79", "-o", "yaml").stdout


def test_unknown_xid_has_class_unknown(xid: RunXid) -> None:
    process = xid("explain", "4711", "-o", "json")
    document = json.loads(process.stdout)
    assert (process.returncode, document["class"], document["origin"]) == (0, "unknown", "unknown")


@pytest.mark.parametrize("words", [["explain", "foo"], ["explain", "9" * 50], ["explain", "79", "-o", "x"],
                                   ["parse", "-o", "yaml"], ["explain"]])  # fmt: skip
def test_invalid_arguments_are_usage_errors(xid: RunXid, words: list[str]) -> None:
    process = xid(*words)
    assert (process.returncode, process.stdout) == (2, "")


def test_parse_prints_one_document_per_gpu_line(xid: RunXid) -> None:
    known = [(text, parts) for text, parts in samples() if parts["kind"] not in (None, "lost_part1")]
    log = "\n".join(f"[1.0] usb 1-1: new device\n{text}" for text, _ in known)
    process = xid("parse", "-o", "json", stdin=log)
    assert (process.returncode, process.stderr) == (0, "")
    documents = [json.loads(row) for row in process.stdout.splitlines()]
    assert [(d["type"], d["xid"], d["line"]) for d in documents] == [
        (parts["kind"], parts.get("xid"), 2 * i) for i, (_, parts) in enumerate(known, 1)
    ]
    for document in documents:
        validate(document, "kernel-line.json")


def test_equal_lines_are_one_row_with_a_count(xid: RunXid, tmp_path: Path) -> None:
    rows = [f"[ {i}.5] {HEAD}45, pid={100 + i % 5}, name=a, Ch {i:08x}\n" for i in range(500)]
    file = tmp_path / "kernel.log"
    file.write_text("".join(rows) + f"[ 600.5] {HEAD}79, GPU has fallen off the bus.\n")
    process = xid("parse", str(file))
    assert (process.returncode, process.stderr) == (0, "")
    head, derived, gone, empty, totals = process.stdout.splitlines()
    assert head.split()[:6] == ["FIRST", "GPU", "XID", "CLASS", "COUNT", "PID"]
    assert derived.split()[:6] == ["0.5", "00000000:3b:00", "45", "info", "500", "100,101,102,+2"]
    assert gone.split()[:6] == ["600.5", "00000000:3b:00", "79", "reboot", "1", "-"]
    assert (empty, totals.partition(":")[0]) == ("", "501 lines on 1 GPU; the most severe class is reboot")


def test_multi_line_record_is_one_document(xid: RunXid) -> None:
    log = (
        "[1.0] NVRM: The NVIDIA GPU 0000:b3:00.0\n       NVRM: (PCI ID: 10de:26b5) installed in this system has\n"
        "       NVRM: fallen off the bus and is not responding to commands.\n"
    )
    (row,) = xid("parse", "-o", "json", stdin=log).stdout.splitlines()
    assert (json.loads(row)["type"], json.loads(row)["gpu"]) == ("gpu_lost", "00000000:b3:00")


@pytest.mark.parametrize(
    ("log", "code", "words"),
    [
        ("[1.0] usb 1-1: new device\n", 0, "no GPU errors found in the log\n"),
        ("\n-- No entries --\n", 0, "nothing was checked"),
        (b"\x00\xff\xfe" * 100_000, 2, "cannot check the input"),
    ],
    ids=["boring", "empty", "junk"],
)
def test_only_a_readable_log_gets_the_all_clear(xid: RunXid, log: str | bytes, code: int, words: str) -> None:
    process = xid("parse", stdin=log)
    assert (process.returncode, process.stdout) == (code, "") and words in process.stderr


def test_control_characters_in_process_names_are_escaped(xid: RunXid) -> None:
    log = f"{HEAD}43, pid=1, name=\x1bcred, Ch \x1b]0;x\x07\n".encode() + b"\xff" * 9000 + b"\n"
    process = xid("parse", "-o", "json", stdin=log)
    assert "\x1b" not in process.stdout
    assert json.loads(process.stdout)["process"] == "\x1bcred"
    assert "\x1b" not in xid("parse", stdin=log).stdout


def test_unreadable_file_is_reported(xid: RunXid, tmp_path: Path) -> None:
    assert xid("parse", str(tmp_path / "no")).returncode == 5
    assert xid("parse", str(tmp_path)).returncode == 2


def test_growing_log_is_parsed_line_by_line(env: dict[str, str]) -> None:
    with subprocess.Popen(
        [*ARGV, "parse", "-o", "json"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env
    ) as process:
        assert process.stdin is not None and process.stdout is not None
        for pid in (1, 2):
            process.stdin.write(f"{HEAD}43, pid={pid}, name=a, Ch 8\n".encode())
            process.stdin.flush()
            # the log is still open: nothing but this line can bring the answer
            assert json.loads(process.stdout.readline())["pid"] == pid
        process.stdin.close()
        assert process.wait(30) == 0


def test_xid_imports_no_etcd_or_daemon() -> None:
    code = (
        "import sys\nfrom infctl.cli.entry import run\nrun(['xid', 'explain', '79'])\n"
        "print(' '.join(sorted(sys.modules)), file=sys.stderr)"
    )
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30)
    loaded = set(process.stderr.splitlines()[-1].split())
    assert loaded & {"grpc", "asyncio", "yaml", "infctl.store.records", "infctl_daemon"} == set()


def test_json_is_utf8_in_an_ascii_locale(xid: RunXid, env: dict[str, str]) -> None:
    env |= {"LC_ALL": "C", "PYTHONUTF8": "0"}
    process = xid("parse", "-o", "json", stdin=f"{HEAD}13, pid=12, name=训练é, Graphics Exception\n")
    assert process.returncode == 0, process.stderr
    assert "训练é" in str(json.loads(process.stdout))

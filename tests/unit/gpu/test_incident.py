"""Incident bundles are atomic, bounded, redacted and confined to their directory."""

import json
import os
import tarfile
from dataclasses import replace
from pathlib import Path

import pytest

from infctl.domain.errors import NotFound
from infctl.domain.gpu.findings.model import Finding, Source
from infctl.domain.gpu.sample import GpuSample, NodeSample, Owner
from infctl.domain.gpu.types import FaultClass
from infctl.store.records.gpus import GpuRecord
from infctl_daemon.gpu import incident as incidents
from infctl_daemon.gpu.bundle_files import KERNEL_BYTES, LOG_BYTES, Incident, ProcessSnapshot
from infctl_daemon.gpu.incident import load_index, load_one, open_bundle, save

PCI = "00000000:2a:00"
KEY = "k" + "1" * 48


def finding(id_: str = "n1-f7") -> Finding:
    return Finding(
        id=id_,
        pci=PCI,
        key="xid-79",
        fault_class=FaultClass.REBOOT,
        source=Source.KERNEL_LOG,
        evidence="Xid 79 for amy@example.org",
        latest="Xid 79 for bob@example.org",
        first_at=1.5,
        last_at=2.5,
        boot_id="b",
        pids=(7,),
    )


def make_incident(folder: Path, id_: str = "n1-f7") -> Incident:
    log = folder / "a.log"
    log.write_text(f"server_args: api_key={KEY}\ntext='my diary'\nout of luck at 10.0.0.7\n")
    gpu = GpuSample(index=1, pci=PCI, nvlinks=18, nvlinks_up=17, nvlink_errors=4, owners=(Owner(7, 100),))
    return Incident(
        finding=finding(id_),
        node="n1",
        saved_at="2026-01-02T03:04:05.678Z",
        gpu=GpuRecord(name="gpu-1", pci=PCI, index=1, message="Xid 79 for amy@example.org"),
        driver="570.86.15",
        launches=("a-abcdefgh",),
        kernel_lines=["NVRM: Xid (PCI:0000:2a:00): 79, pid=7", "NVRM: GPU at 10.0.0.7"],
        before=NodeSample(at=1.0, gpus=(gpu,)),
        after=NodeSample(at=2.0, error=15),
        logs={"a": log, "../x": log, "b": folder / "gone.log"},
        processes=[ProcessSnapshot(7, "D", f"sglang --api-key {KEY}", "nvidia_ioctl")],
    )


def unpacked(path: Path) -> dict[str, str]:
    with tarfile.open(path) as tar:
        return {member.name: tar.extractfile(member).read().decode() for member in tar}  # type: ignore[union-attr]


def test_a_bundle_holds_everything_around_the_finding_and_no_secret(tmp_path: Path) -> None:
    path = save(tmp_path, make_incident(tmp_path))
    files = unpacked(path)
    assert list(files) == ["incident.json", "kernel.log", "nvml.json", "nvlink.json", "processes.txt", "group-a.log",
                           "group-b.log"]  # fmt: skip
    facts = json.loads(files["incident.json"])
    assert facts["finding"]["class"] == "reboot"
    assert facts["finding"]["evidence"] == "Xid 79 for <mail-1>"
    assert facts["launches"] == ["a-abcdefgh"]
    assert files["kernel.log"].splitlines() == ["NVRM: Xid (PCI:0000:2a:00): 79, pid=7", "NVRM: GPU at <ip-1>"]
    assert json.loads(files["nvml.json"])["after"]["error"] == 15
    assert json.loads(files["nvlink.json"])["before"][0]["nvlinks_up"] == 17
    assert "out of luck at <ip-1>" in files["group-a.log"]
    assert "1 line with prompts" in files["group-a.log"]
    assert files["group-b.log"].startswith("[not readable: No such file")
    assert "nvidia_ioctl" in files["processes.txt"]
    assert not any(word in text for text in files.values() for word in (KEY, "diary", "example.org"))
    assert (path.stat().st_mode & 0o777, path.parent.stat().st_mode & 0o777) == (0o600, 0o700)


def test_the_index_is_what_the_bundles_say_newest_first(tmp_path: Path) -> None:
    for n, id_ in enumerate(("f1", "f2", "f3")):
        os.utime(save(tmp_path, make_incident(tmp_path, id_)), (n, n))
    assert [metadata["id"] for metadata in load_index(tmp_path)] == ["f3", "f2", "f1"]
    metadata = load_one(tmp_path, "f2")
    assert metadata["id"] == "f2"
    assert metadata["files"]["kernel.log"] == len(unpacked(tmp_path / "incidents" / "f2.tar.gz")["kernel.log"])
    with open_bundle(tmp_path, "f2") as file:
        assert metadata["bytes"] == len(file.read()) > 100
    assert load_index(tmp_path / "nothing") == []


def test_invalid_bundles_are_skipped(tmp_path: Path) -> None:
    whole = save(tmp_path, make_incident(tmp_path, "f1"))
    folder = whole.parent
    (folder / "junk.tar.gz").write_bytes(b"junk")
    (folder / "cut.tar.gz").write_bytes(whole.read_bytes()[:40])
    (folder / "other.tar.gz").write_bytes(whole.read_bytes())
    (folder / "link.tar.gz").symlink_to("/etc/passwd")
    (folder / "dir.tar.gz").mkdir()
    assert [metadata["id"] for metadata in load_index(tmp_path)] == ["f1"]
    for id_ in ("junk", "cut", "other", "link", "dir"):
        with pytest.raises(NotFound):
            load_one(tmp_path, id_)
    with pytest.raises(NotFound):
        open_bundle(tmp_path, "link")


@pytest.mark.parametrize("id_", ["", ".", "..", "../x", "a/b", "/etc/passwd", "a\0b", "a\n", ".x", "x" * 200, "ä"])
def test_an_id_never_leads_out_of_the_folder(tmp_path: Path, id_: str) -> None:
    for call in (load_one, open_bundle):
        with pytest.raises(NotFound):
            call(tmp_path, id_)
    with pytest.raises(NotFound):
        save(tmp_path, replace(make_incident(tmp_path), finding=finding(id_)))
    assert not (tmp_path / "incidents").exists()


def test_oldest_bundles_are_pruned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(incidents, "MAX_BUNDLES", 3)
    for n in range(6):
        os.utime(save(tmp_path, make_incident(tmp_path, f"f{n}")), (n, n))
    assert [metadata["id"] for metadata in load_index(tmp_path)] == ["f5", "f4", "f3"]
    monkeypatch.setattr(incidents, "MAX_TOTAL", 1)
    save(tmp_path, make_incident(tmp_path, "f0"))
    assert [metadata["id"] for metadata in load_index(tmp_path)] == ["f0"]


def test_logs_and_kernel_lines_are_cut_to_their_ends(tmp_path: Path) -> None:
    incident = make_incident(tmp_path)
    incident.logs["a"].write_text("".join(f"line {n} {'x' * 80}\n" for n in range(30_000, 60_000)))
    lines = [f"NVRM: Xid (PCI:0000:2a:00): {n}" for n in range(25_000, 60_000)]
    files = unpacked(save(tmp_path, replace(incident, kernel_lines=lines, logs={"a": incident.logs["a"]})))
    assert len(files["group-a.log"]) <= LOG_BYTES
    assert files["group-a.log"].splitlines()[-1].startswith("line 59999 ")
    assert files["group-a.log"].startswith("line ")
    assert len(files["kernel.log"]) <= KERNEL_BYTES
    assert files["kernel.log"].endswith("59999\n")


def test_a_write_that_fails_leaves_the_bundle_that_was_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = save(tmp_path, make_incident(tmp_path))
    before = path.read_bytes()

    def full(fd: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(incidents.os, "fsync", full)
    with pytest.raises(OSError, match="No space"):
        save(tmp_path, replace(make_incident(tmp_path), driver="other"))
    assert path.read_bytes() == before
    assert [p.name for p in path.parent.iterdir()] == [path.name]


def test_stale_temporary_file_is_removed(tmp_path: Path) -> None:
    leftover = tmp_path / "incidents" / ".f1.tar.gz.0.0.tmp"
    leftover.parent.mkdir()
    leftover.write_bytes(b"half")
    save(tmp_path, make_incident(tmp_path))
    assert not leftover.exists()

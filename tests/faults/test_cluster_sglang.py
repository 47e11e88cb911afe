"""`--install-sglang` with real pip and a small "SGLang"."""

import os
import subprocess

import pytest

from infctl.client.hosts import sglang
from infctl.client.local import host, sglang_install, toolchain
from infctl.client.local.interpreter import has_sglang
from infctl.domain.gpu.sample import NodeSample
from tests.support.engines.fake_toolchain import write_cuda, write_wheel

pytestmark = [pytest.mark.faults, pytest.mark.timeout(300)]


@pytest.fixture
def link(tmp_path, monkeypatch):
    write_wheel(tmp_path)
    pip = {"PIP_CONFIG_FILE": os.devnull, "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path)}
    for name, value in {"SGLANG": "", **pip}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(sglang, "LINK", tmp_path / "opt/infctl/sglang")
    monkeypatch.setattr(sglang_install, "NEEDED_GB", 0)
    monkeypatch.setattr(toolchain, "_DEFAULT_CUDA", str(write_cuda(tmp_path / "cuda")))
    monkeypatch.setattr(host, "sample_gpus", lambda: NodeSample(at=0.0))
    monkeypatch.setattr(host, "detect_hardware", lambda _: "cuda")
    umask = os.umask(0o077)  # as sudo leaves it on a hardened host
    yield sglang.LINK
    os.umask(umask)


def test_all_users_can_run_what_is_installed_once(link, tmp_path):
    sglang.check(print)
    assert not (tmp_path / "opt").exists()
    sglang.install(print)
    assert os.readlink(link) == "sglang-1.0.1-cuda" and has_sglang(str(link / "bin/python"))
    assert subprocess.check_output(["find", tmp_path / "opt", "!", "-perm", "-o=r"]) == b""
    assert not (link / "bin/python").resolve().is_relative_to(os.path.expanduser("~"))

    next(tmp_path.glob("*.whl")).unlink()
    link.unlink()
    link.symlink_to("deleted")
    sglang.install(print)
    assert os.readlink(link) == "sglang-1.0.1-cuda"

    link.with_name("sglang-0.5.23-cuda").mkdir()
    link.unlink()
    link.symlink_to("sglang-0.5.23-cuda")
    lines = []
    sglang.install(lines.append)
    assert os.readlink(link) == "sglang-0.5.23-cuda", "running engines import through it"
    assert f"--python {link}-1.0.1-cuda/bin/python" in lines[-1]

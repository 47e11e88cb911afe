"""A host that could not run SGLang is told what to install, before anything is downloaded."""

import json
import shlex

import pytest

from infctl.client.local import sglang_install, toolchain
from infctl.domain.errors import ConfigError
from tests.support.engines.fake_toolchain import write_cuda, write_script


def write_python(path, version, *, has_headers=True):
    return write_script(path, f"echo {shlex.quote(json.dumps([str(path), version, True, has_headers]))}")


@pytest.fixture(autouse=True)
def host(tmp_path, monkeypatch):
    """It has all that SGLang needs."""
    write_python(tmp_path / "bin/python3.12", "3.12")
    write_script(tmp_path / "bin/c++", "true")
    monkeypatch.setattr(toolchain, "_DEFAULT_CUDA", str(write_cuda(tmp_path / "cuda")))
    monkeypatch.setattr(toolchain, "_SERVICE_PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(toolchain, "_UV_PYTHONS", str(tmp_path / "uv"))
    monkeypatch.setattr("os.confstr", lambda _: "glibc 2.36")
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    for name in ("CXX", "CUDA_HOME", "CUDA_PATH", "INFCTL_SGLANG_PYTHON"):
        monkeypatch.delenv(name, raising=False)


def check(warn=pytest.fail, *, for_cpu=False, for_services=False):
    return toolchain.check_toolchain(warn, for_cpu=for_cpu, for_services=for_services)


def test_a_python_that_fits_is_chosen(tmp_path, monkeypatch):
    assert check().path == str(tmp_path / "bin/python3.12")
    write_script(tmp_path / "bin/python3.12", "exit 127")  # as a shim of pyenv
    from_uv = write_python(tmp_path / "uv/cpython-3.12/bin/python3.12", "3.12")
    assert check().path == str(from_uv)
    monkeypatch.setenv("INFCTL_SGLANG_PYTHON", str(write_python(tmp_path / "mine", "3.11")))
    assert check().path == str(tmp_path / "mine")


def test_all_that_is_missing_is_named_at_once(tmp_path, monkeypatch):
    for name in ("bin/python3.12", "bin/c++", "cuda/lib64/libcudart.so"):
        (tmp_path / name).unlink()
    monkeypatch.setattr("os.confstr", lambda _: "glibc 2.28")
    with pytest.raises(ConfigError, match=r"Python 3.11 or 3.12; glibc 2.34 .*2.28.*C\+\+20.*CUDA toolkit") as caught:
        sglang_install.install(tmp_path / "sglang", "1.0.1", pytest.fail, for_cpu=False)
    assert all(name in caught.value.hint for name in ("python3.12-dev", "--image", "g++", "cuda-toolkit-13"))
    assert not (tmp_path / "sglang").exists()


def test_only_a_trial_on_the_cpu_does_without_headers_and_compilers(tmp_path):
    write_python(tmp_path / "bin/python3.12", "3.12", has_headers=False)
    with pytest.raises(ConfigError, match=r"lacks: Python.h for \S+python3.12$"):
        check()
    (tmp_path / "bin/c++").unlink()
    (tmp_path / "cuda/bin/nvcc").unlink()
    assert check(for_cpu=True).version == "3.12"


def test_services_get_neither_a_private_python_nor_this_shells_cuda(tmp_path, monkeypatch):
    tmp_path.chmod(0o700)
    (tmp_path / "cuda/bin/nvcc").unlink()
    monkeypatch.setenv("CUDA_HOME", str(write_cuda(tmp_path / "mine")))
    assert check()
    with pytest.raises(ConfigError, match=r"that all users can run.*CUDA toolkit"):
        check(for_services=True)


def test_what_only_some_engines_need_is_a_warning(tmp_path, monkeypatch):
    write_script(tmp_path / "bin/c++", 'read line; [ "$line" != "#include <openssl/sha.h>" ]')
    monkeypatch.setenv("CUDA_HOME", str(write_cuda(tmp_path / "old", "12.8")))
    warnings = []
    check(warnings.append)
    assert "libssl-dev" in warnings[0] and "has CUDA 12" in warnings[1]

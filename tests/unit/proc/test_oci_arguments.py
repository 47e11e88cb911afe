"""What a container gets on hosts that the tests do not have."""

import pytest

from infctl.domain.engine.mounts import is_allowed, parse_mount
from infctl.domain.errors import StartFailed
from infctl_daemon.node.images import mount_model
from infctl_daemon.proc import oci
from infctl_daemon.proc.oci_arguments import ContainerRequest, build_arguments, encode_env
from infctl_daemon.proc.oci_choice import choose_runtime
from infctl_daemon.proc.session import SessionDriver


@pytest.mark.parametrize(("runtime", "flag"), [("podman", "--device=nvidia.com/gpu=all"), ("docker", "--gpus=all")])
@pytest.mark.parametrize("uses_gpus", [True, False])
def test_gpus_and_rdma_are_passed(tmp_path, runtime, flag, uses_gpus):
    (tmp_path / "nvidiactl").touch()
    (tmp_path / "nvidia0").touch()
    (tmp_path / "infiniband/uverbs0").mkdir(parents=True)
    arguments = build_arguments(runtime, ContainerRequest("id", ["python3"], {}, uses_gpus=uses_gpus), tmp_path)
    assert (flag in arguments) == uses_gpus
    assert (f"--device={tmp_path}/nvidia0" in arguments) == (uses_gpus and runtime == "docker")
    assert {f"--device={tmp_path}/infiniband", "--cap-add=IPC_LOCK"} <= set(arguments)


def test_proxy_of_the_spec_is_not_cleared():
    arguments = build_arguments("docker", ContainerRequest("id", ["python3"], {"HTTPS_PROXY": "http://proxy"}))
    assert "--env=http_proxy=" in arguments
    assert "--env=https_proxy=" not in map(str.lower, arguments)


def test_links_of_a_model_are_mounted_without_their_neighbours(tmp_path):
    for folder in ("model", "store", "part"):
        (tmp_path / folder).mkdir()
    for file in ("store/weights", "store/other", "model/config.json"):
        (tmp_path / file).touch()
    links = {"model/part": "../part", "part/weights": "../blob", "blob": "store/weights", "model/copy": "config.json"}
    links |= {"model/up": "..", "model/gone": "/nowhere", "model/self": "self", "part/back": "../model"}
    for link, target in links.items():
        (tmp_path / link).symlink_to(target)
    mounts = [str(mount).replace(f"{tmp_path}/", "") for mount in mount_model(f"{tmp_path}/model")]
    assert mounts == ["model:model:ro", "part:part:ro", "store/weights:blob:ro"]


def write(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_wsl_gpus_are_passed(tmp_path):
    write(tmp_path / "dev/dxg")
    write(tmp_path / "usr/lib/wsl/lib/libcuda.so.1")
    request = ContainerRequest("id", ["python3"], {}, uses_gpus=True)
    assert "--gpus=all" in build_arguments("docker", request, tmp_path / "dev")


@pytest.mark.parametrize(
    ("podman", "cdi", "expected"),
    [
        ("3.4.4", "0.5.0", "docker"),
        ("4.9.3", "0.7.0", "docker"),
        ("5.4.2", "", "docker"),
        ("4.9.3", "0.5.0", "podman"),
        ("5.4.2", "0.7.0", "podman"),
    ],
)
def test_the_runtime_can_pass_gpus(tmp_path, monkeypatch, podman, cdi, expected):
    write(tmp_path / "dev/nvidiactl")
    write(tmp_path / "podman", f"#!/bin/sh\necho podman version {podman}\n").chmod(0o755)
    write(tmp_path / "docker", "#!/bin/sh\n").chmod(0o755)
    if cdi:
        write(tmp_path / "etc/cdi/nvidia.yaml", f"---\ncdiVersion: {cdi}\nkind: nvidia.com/gpu\n")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(oci, "choose_runtime", lambda: choose_runtime(tmp_path))
    assert oci.OciRuntime("auto", tmp_path, SessionDriver()).find_program() == expected
    assert oci.OciRuntime("podman", tmp_path, SessionDriver()).find_program() == "podman"


def test_line_break_in_env_is_refused():
    with pytest.raises(StartFailed, match="line break"):
        encode_env({"A": "1\nB=2"})


@pytest.mark.parametrize("text", ["", "ro", "data", "/a:b", "/a:/b:z", "/a:/b:/c", "/a\n"])
def test_bad_mount_is_refused(text):
    with pytest.raises(ValueError, match="SOURCE"):
        parse_mount(text)


@pytest.mark.parametrize("text", ["/database", "/data/../other", "/other:/data", "/data/a:rw"])
def test_mount_outside_the_rule(text):
    assert not is_allowed(parse_mount(text), [parse_mount("/data")])

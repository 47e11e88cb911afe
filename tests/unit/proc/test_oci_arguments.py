"""What a container gets on hosts that the tests do not have."""

import pytest

from infctl.domain.engine.mounts import is_allowed, parse_mount
from infctl.domain.errors import StartFailed
from infctl_daemon.node.images import mount_model
from infctl_daemon.proc.oci_arguments import ContainerRequest, build_arguments, encode_env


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


def test_hub_snapshot_mounts_its_blobs(tmp_path):
    folders = [tmp_path / "snapshots/abc", tmp_path / "blobs"]
    for folder in folders:
        folder.mkdir(parents=True)
    assert list(map(str, mount_model(str(folders[0])))) == [f"{folder}:{folder}:ro" for folder in folders]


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

"""Builds the arguments of `podman run` and `docker run`."""

import os
import resource
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import psutil

from infctl.domain.engine.env import PROXIES
from infctl.domain.engine.mounts import Mount
from infctl.domain.errors import StartFailed
from infctl_daemon.proc.engine_user import EngineUser

_COMMON = (
    "--rm",  # also while no daemon runs
    "--pull=never",
    "--init",  # as pid 1, the engine would ignore signals, even its own SIGKILL
    "--network=host",
    "--uts=host",
    "--no-healthcheck",
    "--pids-limit=-1",
    "--security-opt=label=disable",  # or SELinux would require relabelling the model
    "--security-opt=no-new-privileges",
    "--cap-add=SYS_NICE",  # for binding memory to a NUMA node
)
# podman hands our log file to the engine. Docker's client copies the output there, and its daemon keeps none.
_LOG = {"podman": "--log-driver=passthrough", "docker": "--log-driver=none"}
# All of them, so that CUDA_VISIBLE_DEVICES means what it does on the host.
_NVIDIA_GPUS = {"podman": "--device=nvidia.com/gpu=all", "docker": "--gpus=all"}
_OTHER_GPU_DEVICES = ("nvidia-caps-imex-channels", "gdrdrv")
# With --gpus alone, a container loses its GPUs at the next `systemctl daemon-reload`.
_DOCKER_GPU_DEVICES = ("nvidiactl", "nvidia-uvm*", "nvidia[0-9]*")


@dataclass(frozen=True, slots=True)
class ContainerRequest:
    """What to run in the image with this id. `env` is added to the image's own variables."""

    image: str
    argv: Sequence[str]
    env: Mapping[str, str]
    mounts: Sequence[Mount] = ()
    user: EngineUser | None = None
    uses_gpus: bool = False


def has_nvidia_gpus(devices: Path = Path("/dev")) -> bool:
    """WSL2 has `dxg` for the GPUs of all vendors."""
    has_wsl_gpu = (devices / "dxg").exists() and (devices.parent / "usr/lib/wsl/lib/libcuda.so.1").exists()
    return has_wsl_gpu or (devices / "nvidiactl").exists()


def build_arguments(runtime: str, request: ContainerRequest, devices: Path = Path("/dev")) -> list[str]:
    """Return the options, the image and its command."""
    uid, gid = choose_ids(runtime, request.user)
    arguments = [*_COMMON, _LOG[runtime], f"--user={uid}:{gid}"]
    if uid:
        groups = request.user.groups if request.user else os.getgroups()
        arguments += [f"--group-add={group}" for group in groups]
    arguments.append(f"--shm-size={psutil.virtual_memory().total // 2}")  # a host's default
    if request.uses_gpus and has_nvidia_gpus(devices):
        arguments.append(_NVIDIA_GPUS[runtime])
        patterns = _OTHER_GPU_DEVICES + (_DOCKER_GPU_DEVICES if runtime == "docker" else ())
        arguments += [f"--device={path}" for pattern in patterns for path in sorted(devices.glob(pattern))]
    if request.uses_gpus and (devices / "kfd").exists():
        arguments += [f"--device={devices / name}" for name in ("kfd", "dri")]
    if any(devices.glob("infiniband/*")):
        # podman may be unable to raise the limit above our own
        limit = resource.getrlimit(resource.RLIMIT_MEMLOCK)[1] if runtime == "podman" else -1
        arguments += [f"--device={devices / 'infiniband'}", "--cap-add=IPC_LOCK", f"--ulimit=memlock={limit}:{limit}"]
    # Both runtimes pass on the proxy that they pull with, and SGLang would send its requests to itself there.
    for name in PROXIES:
        if name not in request.env and name.upper() not in request.env:
            arguments += [f"--env={name}=", f"--env={name.upper()}="]  # Docker's proxy would override an --env-file
    by_target = {mount.target: mount for mount in request.mounts}
    arguments += [f"--mount={_encode_mount(mount)}" for mount in by_target.values()]
    return [*arguments, f"--entrypoint={request.argv[0]}", request.image, *request.argv[1:]]


def _encode_mount(mount: Mount) -> str:
    """Return the value of `--mount`, a line of CSV. Unlike `--volume`, it allows a colon in a path."""
    fields = ["type=bind", f"source={mount.source}", f"target={mount.target}"]
    if not mount.writable:
        fields.append("readonly")
    return ",".join('"' + field.replace('"', '""') + '"' for field in fields)


def choose_ids(runtime: str, user: EngineUser | None) -> tuple[int, int]:
    """Return the uid and gid inside the container that are the engine's on the host."""
    if user is not None:
        return user.uid, user.gid
    if runtime == "podman":
        return 0, 0  # rootless podman maps these to its caller
    return os.geteuid(), os.getegid()


def encode_env(env: Mapping[str, str]) -> bytes:
    """Return the content of an `--env-file`, which has no quoting. Raises StartFailed."""
    for name, value in env.items():
        if "\n" in value:
            raise StartFailed(f"{name} has a line break, which cannot be passed to a container; change spec.env")
    return b"".join(os.fsencode(f"{name}={value}\n") for name, value in env.items())

"""Installs SGLang into a virtual environment of its own. pip's settings decide where packages come from.

Invariants: the stamp is written last, and an environment in the cache is used only with it; only a folder that we
created is ever removed. `make sglang` runs this module before infctl is installed, so it has no dependencies.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from infctl.client.local.toolchain import Python, check_toolchain
from infctl.domain.errors import InfctlError

SGLANG_VERSION = "1.0.1"
NEEDED_GB = 8  # the CPU build takes 7 GB; with less room, pip would only fill the disk

_STAMP = ".infctl-recipe"
_UNFINISHED = ".infctl-unfinished"
_PIP_DESTINATIONS = ("PIP_TARGET", "PIP_PREFIX", "PIP_ROOT")
_DEADLINE = 3 * 3600.0  # for 4 GB at 3 Mbit/s
_PROGRESS_SECONDS = 5.0  # as while an engine loads
# SGLang has no wheel for CPUs, and its own requirements bring CUDA kernels that do not load there.
_CPU_REQUIREMENTS = """
torch==2.14.1 torchvision==0.29.1 transformers==5.19.0 tokenizers==0.23.2 outlines==0.1.11
blobfile==3.0.0 compressed-tensors==0.18.0 openai==2.8.0 openai-harmony==0.0.4 sentencepiece==0.2.1
soundfile==0.13.1 timm==1.0.25 mistral_common>=1.13.0 pyzmq>=25.1.2 uvicorn>=0.51
aiohttp anthropic datasets distro einops fastapi gguf interegular IPython llguidance msgspec ninja numpy
nvidia-ml-py orjson packaging partial_json_parser pillow prometheus-client psutil pybase64 pydantic
python-multipart regex requests scipy setproctitle smg-grpc-servicer tiktoken tqdm uvloop watchfiles xxhash
zstandard
"""
_CPU_REQUIREMENTS_OF = {"1.0.1": "xgrammar==0.2.9 meteorjson>=3.13,<4 blake3", "0.5.23": "xgrammar==0.2.7"}
_CPU_KERNELS = Path(__file__).with_name("sgl_kernel.py.in")


class InstallFailed(InfctlError):
    reason = "InstallFailed"
    hint = "run the command again, or install SGLang yourself and pass --python or --image"


def is_installed(folder: Path) -> bool:
    return (folder / _STAMP).exists() and (folder / "bin/python").exists()


def check(folder: Path, warn: Callable[[str], None], *, for_cpu: bool, for_services: bool) -> Python:
    """Return the interpreter to install with. Raises InfctlError if the host lacks tools or room."""
    python = check_toolchain(warn, for_cpu=for_cpu, for_services=for_services)
    disk = next(filter(os.path.exists, folder.parents))
    free_gb = shutil.disk_usage(disk).free // 10**9
    if free_gb < NEEDED_GB and not folder.exists():
        hint = "make room there" if for_services else "make room, or set XDG_CACHE_HOME to a larger disk"
        raise InstallFailed(f"SGLang needs at least {NEEDED_GB} GB, and {disk} has {free_gb} GB free", hint=hint)
    return python


def install(
    folder: Path, version: str, on_progress: Callable[[str], None], *, for_cpu: bool, for_services: bool = False
) -> None:
    """Do nothing if the folder has this build already. `for_services`: all users may run it. Raises InfctlError."""
    requirements = [f"sglang=={version}"]
    if for_cpu:
        of_version = _CPU_REQUIREMENTS_OF.get(version, _CPU_REQUIREMENTS_OF[SGLANG_VERSION])  # a guess for a newer one
        requirements = [*_CPU_REQUIREMENTS.split(), *of_version.split()]
    recipe = "\n".join([version, *requirements, _CPU_KERNELS.read_text()])
    digest = hashlib.sha256(recipe.encode()).hexdigest()[:16]
    umask = os.umask(0o022) if for_services else None
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with open(f"{folder}.lock", "w") as lock:
            installation = _Installation(folder, lock.fileno(), on_progress)
            installation.wait_for_lock()
            if is_installed(folder) and (folder / _STAMP).read_text().strip() == digest:
                return
            if (folder / _UNFINISHED).exists():  # pip may take half a package for a whole one
                shutil.rmtree(folder)
            installation.create_environment(check(folder, on_progress, for_cpu=for_cpu, for_services=for_services))
            installation.pip(*requirements)
            if for_cpu:
                installation.add_cpu_build(version)
            installation.finish(digest)
    except OSError as error:
        raise InstallFailed(f"cannot install SGLang into {folder}: {error}") from None
    finally:
        if umask is not None:
            os.umask(umask)


class _Installation:
    def __init__(self, folder: Path, lock: int, on_progress: Callable[[str], None]) -> None:
        self._folder = folder
        self._python = str(folder / "bin/python")
        self._log = Path(f"{folder}.log")
        self._lock = lock
        self._on_progress = on_progress
        self._began = time.monotonic()

    def wait_for_lock(self) -> None:
        while True:
            try:
                return fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                self._report("waiting for another installation")
                time.sleep(_PROGRESS_SECONDS)

    def create_environment(self, base: Python) -> None:
        folder = self._folder
        (folder / _STAMP).unlink(missing_ok=True)
        self._log.write_text("")
        if not folder.exists():
            folder.mkdir()
            (folder / _UNFINISHED).touch()
        if os.path.exists(self._python):
            return
        if base.has_ensurepip:
            self._run(base.path, "-m", "venv", str(folder))
        else:  # Debian without python3-venv
            self._run("uv", "venv", "--seed", "--allow-existing", "--python", base.path, str(folder))

    def pip(self, *arguments: str) -> None:
        self._run(self._python, "-m", "pip", "install", "--no-user", *arguments)

    def add_cpu_build(self, version: str) -> None:
        self.pip("--no-deps", f"sglang=={version}")
        package = next(self._folder.glob("lib/python*/site-packages")) / "sgl_kernel"
        package.mkdir(exist_ok=True)
        shutil.copyfile(_CPU_KERNELS, package / "__init__.py")
        self._run(self._python, "-c", "import torch, transformers, sgl_kernel")

    def finish(self, digest: str) -> None:
        if not any(self._folder.glob("lib/python*/site-packages/sglang/launch_server.py")):
            hint = "remove target, prefix and root from pip's configuration"
            raise InstallFailed(f"pip has not put SGLang into {self._folder}", hint=hint)
        (self._folder / _STAMP).write_text(f"{digest}\n")
        (self._folder / _UNFINISHED).unlink(missing_ok=True)

    def _run(self, *argv: str) -> None:
        """The command inherits the lock, so that nobody else begins while it outlives us."""
        with open(self._log, "ab") as log, tempfile.TemporaryDirectory(dir=self._folder) as temporary:
            env = {name: value for name, value in os.environ.items() if name not in _PIP_DESTINATIONS}
            # /tmp is often too small, and pip would count what is on PYTHONPATH as installed
            env |= {"TMPDIR": temporary, "PYTHONPATH": "", "PYTHONSAFEPATH": "1", "PYTHONUNBUFFERED": "1"}
            process = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env, pass_fds=[self._lock]
            )
            try:
                while process.poll() is None:
                    try:
                        process.wait(_PROGRESS_SECONDS)
                    except subprocess.TimeoutExpired:
                        steps = [line for line in self._read_log() if line[:1].isalpha()]  # pip indents details
                        self._report(steps[-1][:80] if steps else "creating its environment")
            finally:
                process.kill()
                process.wait()
        if process.returncode:
            ending = "\n".join(self._read_log()[-8:])
            raise InstallFailed(f"cannot install SGLang:\n{ending}\nfull log: {self._log}")

    def _read_log(self) -> list[str]:
        return self._log.read_text(errors="replace").strip().splitlines()

    def _report(self, activity: str) -> None:
        """Raises InstallFailed at the deadline."""
        seconds = time.monotonic() - self._began
        if seconds > _DEADLINE:
            raise InstallFailed(f"SGLang was not installed within {_DEADLINE / 3600:g} hours: {activity}")
        self._on_progress(f"installing SGLang ({seconds:.0f} s): {activity}")


if __name__ == "__main__":
    try:
        install(Path(sys.argv[1]).absolute(), sys.argv[2], lambda _: None, for_cpu=True)
    except InfctlError as failure:
        sys.exit(f"{failure.message}\n{failure.hint}")

"""`--install-sglang`: installs SGLang where the engines' user can run it. Both functions block.

Invariant: the link that pools name never moves from a working installation, because engines import through it.
"""

import os
from collections.abc import Callable
from pathlib import Path

from infctl.client.local import host, sglang_install
from infctl.client.local.interpreter import environment_name, wanted_version
from infctl.client.local.sglang_install import InstallFailed, is_installed
from infctl.config.node_defaults import SGLANG_LINK
from infctl.domain.errors import ConfigError

LINK = Path(SGLANG_LINK)


def check(warn: Callable[[str], None]) -> None:
    """Raise InfctlError if SGLang could not be installed or run here. It downloads and changes nothing."""
    for_cpu = _is_for_cpu()
    if not is_installed(folder := LINK.with_name(environment_name(for_cpu=for_cpu))):
        sglang_install.check(folder, warn, for_cpu=for_cpu, for_services=True)


def install(on_progress: Callable[[str], None]) -> None:
    """Install the build for this host's hardware, unless it is there. Raises InfctlError."""
    for_cpu = _is_for_cpu()
    folder = LINK.with_name(environment_name(for_cpu=for_cpu))
    sglang_install.install(folder, wanted_version(), on_progress, for_cpu=for_cpu, for_services=True)
    try:
        if not LINK.exists():
            LINK.unlink(missing_ok=True)  # its folder was deleted
            LINK.symlink_to(folder.name)
    except OSError as error:
        raise InstallFailed(f"cannot create {LINK}: {error.strerror}") from None
    on_progress(f"SGLang {wanted_version()} is in {folder}")
    if not LINK.samefile(folder):
        on_progress(f"{LINK} stays {os.path.realpath(LINK)}; move a pool with --python {folder}/bin/python")
    if for_cpu:
        on_progress("this host has no GPU, so that is the slow build for trials: deploy with --device cpu")


def _is_for_cpu() -> bool:
    sample = host.sample_gpus()
    hardware = host.detect_hardware(sample)
    if hardware == "rocm":
        raise ConfigError(
            "infctl cannot install SGLang for AMD GPUs",
            reason=host.SglangMissing.reason,
            hint="leave out --install-sglang, and deploy with --python or --image",
        )
    if hardware == "cuda":
        host.check_driver(sample)
    return hardware == "cpu"

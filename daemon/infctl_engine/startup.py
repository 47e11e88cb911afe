"""Prepares and shortens an engine's start."""

from __future__ import annotations

import contextlib
import os
import sys
import traceback
import zlib
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from infctl_engine.replay import Hooks, Original, log

GATE_POLL_SECONDS = 0.1  # SGLang's is 1 s


def keep_precompiled_headers() -> None:
    """Link Inductor's default folder to SGLang's cache.

    Inductor puts its precompiled C++ headers into TMPDIR whatever its cache folder is, and each launch has a new one.
    """
    try:
        from torch._inductor.runtime.cache_dir_utils import cache_dir, default_cache_dir

        with contextlib.suppress(FileExistsError):  # another process of the launch was first
            os.symlink(cache_dir(), default_cache_dir())
    except Exception:
        log.exception("infctl: cannot keep Inductor's precompiled headers")


def make_cubin_folder_writable() -> None:
    """FlashInfer creates links among its installed kernels. If we may not write there, give it a folder of links."""
    try:
        package = find_spec("flashinfer_cubin")
        if package is None or package.origin is None or "FLASHINFER_CUBIN_DIR" in os.environ:
            return
        installed = Path(package.origin).with_name("cubins")
        if os.access(installed, os.W_OK):
            return
        entries = sorted(entry for entry in installed.iterdir() if entry.name != "flashinfer")  # where it writes
        folder = Path.home() / f".cache/flashinfer/linked-cubins-{zlib.crc32(repr(entries).encode()):08x}"
        folder.mkdir(parents=True, exist_ok=True)
        for entry in entries:
            with contextlib.suppress(FileExistsError):
                (folder / entry.name).symlink_to(entry)
        os.environ["FLASHINFER_CUBIN_DIR"] = str(folder)
    except Exception:
        log.exception("infctl: cannot give FlashInfer a writable folder")


def reload_certificates(app: Any) -> None:
    """Start SGLang's own reloading in one of several tokenizer workers, where it leaves that out.

    uvicorn gives an application no way to its server's TLS context, so it is taken from the caller that runs the
    application's start-up.
    """
    import uvicorn

    for frame, _ in traceback.walk_stack(None):
        config = getattr(frame.f_locals.get("self"), "__dict__", {}).get("config")
        if isinstance(config, uvicorn.Config) and config.workers > 1 and config.ssl:
            from sglang.srt.entrypoints.ssl_utils import SSLCertRefresher

            app.state.infctl_refresher = SSLCertRefresher(config.ssl, config.ssl_keyfile, config.ssl_certfile)
            return


def prepare_gate(original: Original, server: Any, *args: Any, **kwargs: Any) -> None:
    original(server, *args, **kwargs)
    vars(sys.modules[type(server).__module__])["POLL_INTERVAL_SECONDS"] = GATE_POLL_SECONDS
    if os.environ.get("SGLANG_USE_CPU_ENGINE") == "1":
        _warm_up_compiler()


def _warm_up_compiler() -> None:
    """A process's first compile for the CPU takes many seconds, even of cached code. A standby has the time."""
    try:
        import torch

        torch.compile(lambda tensor: tensor + 1)(torch.zeros(64))
    except Exception:
        log.exception("infctl: cannot warm up the compiler")


def keep_output_cumulative(original: Original, cls: Any, args: Any, *more: Any, **kwargs: Any) -> Any:
    """Gateways and our routes read cumulative outputs. Those are only a default, and no flag asks for them."""
    args.incremental_streaming_output = False
    return original(cls, args, *more, **kwargs)


HOOKS: Hooks = {
    "server_args.ServerArgs.from_cli_args": keep_output_cumulative,
    "distributed.gated_launch._GatedLaunchServer.__init__": prepare_gate,
}

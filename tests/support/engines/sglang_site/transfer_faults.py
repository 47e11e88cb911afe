"""An SGLang plugin for tests: it breaks Mooncake's KV transfers as `infctl.client.local.paired` describes.

The first half of the pages really moves before a `freeze` or `reset`. A further fault, `hold-prefill`, stops the
scheduler before it computes the prompt.
"""

import contextlib
import os
import sys
import time


def _meets(*faults, count=False):
    """Return the current fault if it is one of these."""
    group = os.environ["INFCTL_LAUNCH"].rpartition("-")[0]
    with contextlib.suppress(OSError), open(os.path.join(os.environ["KV_TRANSFER_FAULTS"], group), "r+") as file:
        if (fault := file.read().partition("\n")[0]) in faults:
            file.write("transfer\n" if count else "")
            return fault
    return ""


def _wait_while(fault):
    while _meets(fault):
        time.sleep(0.02)


def send(original, manager, session, pages, buffers, targets, *args, **kwargs):
    def move(some, to):
        return original(manager, session, some, buffers, to, *args, **kwargs) if len(some) else 0

    if _meets("corrupt", count=True):
        return move(pages * 0, targets)  # page 0 is padding
    if not _meets("freeze", "reset"):
        return move(pages, targets)
    half = len(pages) // 2
    failed = move(pages[:half], targets[:half])
    _meets("freeze", "reset", count=True)
    _wait_while("freeze")
    return -1 if failed or _meets("reset") else move(pages[half:], targets[half:])


def run_batch(original, *args, **kwargs):
    if _meets("hold-prefill", count=True):
        _wait_while("hold-prefill")
    return original(*args, **kwargs)


def install():
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    if "KV_TRANSFER_FAULTS" in os.environ and "prefill" in sys.argv:
        hooks = {
            "disaggregation.mooncake.conn.MooncakeKVManager.send_kvcache": send,
            "managers.scheduler.Scheduler.run_batch": run_batch,
        }
        for target, hook in hooks.items():
            HookRegistry.register(f"sglang.srt.{target}", hook, HookType.AROUND)

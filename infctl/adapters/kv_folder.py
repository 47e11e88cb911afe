"""Inspects or cleans a KV store's folder through `infctl_engine.kv_sweep`, which describes the possible orders."""

import asyncio
import contextlib
import sys
from pathlib import Path
from subprocess import PIPE
from typing import Any

import msgspec

from infctl.domain.errors import InfctlError


class KvFolderUnusable(InfctlError):
    """The folder is missing, is not private to the engines' user, or does not answer."""

    reason = "KvFolderUnusable"
    hint = "run this on a host of the pool, as root or the engines' user, and check that the path is mounted"


class FolderReport(msgspec.Struct, frozen=True, kw_only=True):
    """What the folder holds afterwards. `removed` counts by reason, and `freed` and `limit` are in bytes."""

    blocks: int
    bytes: int
    by_identity: dict[str, int] = msgspec.field(default_factory=dict)
    writing: int = 0
    orphans: int = 0
    corrupt: list[str] = msgspec.field(default_factory=list)
    removed: dict[str, int] = msgspec.field(default_factory=dict)
    freed: int = 0
    limit: int = 0


async def sweep(folder: Path, seconds: float, *, patient: bool = False, **order: Any) -> FolderReport:
    """Carry out the order within `seconds`. Raises KvFolderUnusable.

    A `patient` caller also waits until a late child has exited, so that children cannot pile up on a hung mount.
    """
    argv = (sys.executable, "-P", "-m", "infctl_engine.kv_sweep")
    try:
        child = await asyncio.create_subprocess_exec(*argv, stdin=PIPE, stdout=PIPE, stderr=PIPE)
    except OSError as error:
        raise KvFolderUnusable(f"cannot inspect {folder}: {error}") from None
    try:
        request = msgspec.json.encode({"folder": str(folder), **order})
        out, err = await asyncio.wait_for(child.communicate(request), seconds)
        return msgspec.json.decode(out, type=FolderReport)
    except TimeoutError:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
        if patient:
            await child.wait()
        raise KvFolderUnusable(f"{folder} was not read within {seconds:g} s") from None
    except msgspec.MsgspecError:
        reason = err.decode(errors="replace").strip().rpartition("\n")[2] or f"exit status {child.returncode}"
        raise KvFolderUnusable(f"the KV store cannot be used: {reason}") from None
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.kill()

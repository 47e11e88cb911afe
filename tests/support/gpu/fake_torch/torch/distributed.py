"""All-reduce through files beside the store's."""

from __future__ import annotations

import json
import os
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

from torch import HOW, hang

_me: dict[str, Any] = {"turn": 0}


def init_process_group(backend: str, *, init_method: str, rank: int, world_size: int, timeout: timedelta) -> None:
    _me.update(rank=rank, world=world_size, store=init_method.removeprefix("file://"))
    if HOW == "rank-hangs" and rank == 1:
        hang()
    if HOW == "rank-dies" and rank == 1:
        os.abort()
    if HOW == "rank-raises" and rank == 1:
        raise RuntimeError(os.environ["FAKE_TORCH_ERROR"])


def all_reduce(tensor: Any) -> None:
    _me["turn"] += 1
    mine = Path(f"{_me['store']}.{_me['turn']}.{_me['rank']}")
    fresh = Path(f"{mine}.new")
    fresh.write_text(json.dumps(tensor.rows))
    fresh.rename(mine)
    given = []
    for rank in range(_me["world"]):
        path = Path(f"{_me['store']}.{_me['turn']}.{rank}")
        while not path.exists():
            time.sleep(0.005)
        given.append(json.loads(path.read_text()))
    if HOW == "rank-missed" and _me["turn"] == 3:
        given.pop()
    tensor.rows = [sum(values) for values in zip(*given)]  # noqa: B905


def destroy_process_group() -> None:
    return None

"""All-reduce through files beside the store's."""

import json
import os
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

from torch import HOW, hang

_group: dict[str, Any] = {"turn": 0}


def init_process_group(backend: str, *, init_method: str, rank: int, world_size: int, timeout: timedelta) -> None:
    _group.update(rank=rank, world=world_size, store=init_method.removeprefix("file://"))
    if HOW == "rank-hangs" and rank == 1:
        hang()
    if HOW == "rank-dies" and rank == 1:
        os.abort()
    if HOW == "rank-raises" and rank == 1:
        raise RuntimeError(os.environ["FAKE_TORCH_ERROR"])


def all_reduce(tensor: Any) -> None:
    _group["turn"] += 1
    own_file = Path(f"{_group['store']}.{_group['turn']}.{_group['rank']}")
    temporary = Path(f"{own_file}.new")
    temporary.write_text(json.dumps(tensor.rows))
    temporary.rename(own_file)
    contributions = []
    for rank in range(_group["world"]):
        path = Path(f"{_group['store']}.{_group['turn']}.{rank}")
        while not path.exists():
            time.sleep(0.005)
        contributions.append(json.loads(path.read_text()))
    if HOW == "rank-missed" and _group["turn"] == 3:
        contributions.pop()
    tensor.rows = [sum(values) for values in zip(*contributions)]  # noqa: B905


def destroy_process_group() -> None:
    return None

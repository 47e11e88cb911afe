"""The parameters of a plain greedy generation, as the simulator's scheduler takes them."""

from typing import Any

PARAMS: dict[str, Any] = {
    "max_new": 50, "min_new": 0, "stop_ids": [], "stops": [], "ignore_eos": True, "no_stop_trim": False,
    "skip_special": True, "every": 1, "salt": 0, "adjust": (0.0, 0.0, 1.0, {}), "logs": None, "space": 0,
    "adapter": None, "features": [],
}  # fmt: skip

"""Tells the daemon which sampling features clients use, so that the pool's next launches warm up for them.

Each feature has an empty file in the launch's temporary directory, which outlasts a crash of the engine.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

REFRESH_SECONDS = 3600.0
_GRAMMARS = ("json_schema", "regex", "ebnf", "structural_tag")
_NO_PENALTIES = {"repetition_penalty": 1, "frequency_penalty": 0, "presence_penalty": 0, "min_new_tokens": 0}
_next_refresh: dict[str, float] = {}


def marker_path(folder: Path, feature: str) -> Path:
    return folder / f"infctl-used-{feature}"


def list_features(body: Mapping[str, Any]) -> list[str]:
    """Return the features of a request to generate."""
    sampling = body.get("sampling_params") or {}
    is_sampled = sampling.get("temperature") != 0 and sampling.get("top_k") != 1
    uses = {
        "penalties": any(sampling.get(name) not in (None, neutral) for name, neutral in _NO_PENALTIES.items()),
        "sampling": is_sampled,
        "logprobs": body.get("return_logprob"),
        "grammar": any(sampling.get(name) for name in _GRAMMARS),
        "seed": is_sampled and sampling.get("sampling_seed") is not None,
    }
    return [feature for feature, is_used in uses.items() if is_used]


def note_features(body: Mapping[str, Any]) -> None:
    now = time.monotonic()
    for feature in list_features(body):
        if now >= _next_refresh.get(feature, 0.0):
            _next_refresh[feature] = now + REFRESH_SECONDS
            with contextlib.suppress(OSError):
                marker_path(Path(tempfile.gettempdir()), feature).touch()

"""Both engines' responses have the keys, key order and value types recorded from SGLang 1.0.1."""

import json
import re
from collections.abc import Container
from typing import Any

import httpx
import pytest

from tests.conformance.engines import ADMIN_KEY, API_KEY, Engine
from tests.conformance.record import CALLS, FOLDER, send

PARTLY_SIMULATED = ("model-info", "loads")  # the simulator leaves out keys that infctl does not read
ONLY_SINCE_1_0 = ("too-long-stream", "calls-removed")
SAMPLES = sorted(path.stem for path in FOLDER.glob("*.json"))


def shape(value: Any, keys: Container[str]) -> Any:
    """Return those of `keys` that are present, in order, with the kind of each value; of a list, its first element."""
    if isinstance(value, dict):
        return [(key, shape(inner, keys)) for key, inner in value.items() if key in keys]
    if isinstance(value, list):
        return ["list", *(shape(inner, keys) for inner in value[:1])]
    return "number" if isinstance(value, int | float) and not isinstance(value, bool) else type(value).__name__


def shapes(text: str, keys: Container[str]) -> Any:
    """Shape of an answer; of a stream, the shapes of its frames in order, each once."""
    if not text.startswith("data: "):
        return shape(json.loads(text), keys) if text else None
    out: list[Any] = []
    for block in filter(None, text.split("\n\n")):
        frame_shape = "DONE" if block == "data: [DONE]" else shape(json.loads(block[6:]), keys)
        if not out or out[-1] != frame_shape:
            out.append(frame_shape)
    return out


def test_every_call_was_recorded():
    assert sorted(CALLS) == SAMPLES


@pytest.mark.parametrize("name", SAMPLES)
def test_answer_has_the_recorded_shape(engine: Engine, name: str):
    if engine.old and name in ONLY_SINCE_1_0:
        pytest.skip("0.5.23 answers differently")
    recorded = json.loads((FOLDER / f"{name}.json").read_text(encoding="utf-8"))
    with httpx.Client(base_url=engine.url, timeout=60) as client:
        if name != "stream-cached":
            headers = {"Authorization": f"Bearer {ADMIN_KEY}"}
            client.post("/flush_cache", headers=headers).raise_for_status()
        answer = send(client, name, API_KEY, ADMIN_KEY)
        if name == "stream-cached":
            answer = send(client, name, API_KEY, ADMIN_KEY)
    assert answer.status_code == recorded["status"]
    for header, value in recorded["headers"].items():
        actual = answer.headers.get(header)
        assert sorted(actual.replace(" ", "").split(",")) == sorted(value.replace(" ", "").split(",")), header
    fewer_keys = engine.old or (engine.kind == "sim" and name in PARTLY_SIMULATED)
    keys = set(re.findall(r'"(\w+)":', answer.text if fewer_keys else answer.text + recorded["body"]))
    assert shapes(answer.text, keys) == shapes(recorded["body"], keys)

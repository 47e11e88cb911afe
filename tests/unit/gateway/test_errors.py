"""An engine's error reaches a client as one line, without source paths."""

import json
from pathlib import Path

import pytest

from infctl_daemon.gateway.errors import MAX_MESSAGE_LENGTH, engine_message

RECORDED = Path(__file__).parents[2] / "conformance" / "recorded"


@pytest.mark.parametrize("name", ["malformed", "contract", "refused", "too-long", "no-tokens"])
def test_engine_message_omits_source_paths(name):
    body = json.loads((RECORDED / f"{name}.json").read_text())["body"]
    message = engine_message(body.encode())
    assert message and "\n" not in message and "File" not in message and ".py" not in message


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b'{"error":{"message":"too long"}}', "too long"),
        (b'{"object":"error","message":"Tool 0 has a bad schema\\n\\nFailed validating"}', "Tool 0 has a bad schema"),
        (b'{"error":"invalid type"}', "invalid type"),
        (b"Unauthorized", "Unauthorized"),
        (b"{}", "no reason given"),
        (b"\xff\xfe", "\ufffd\ufffd"),
        (b"[" * 100_000, "[" * MAX_MESSAGE_LENGTH),
    ],
)
def test_engine_message_formats(body, message):
    assert engine_message(body) == message

"""Reads a stream of `/v1/messages`, and checks that its events come in the order that Anthropic documents."""

import json
import re

DELTAS = {"text": ("text",), "thinking": ("thinking", "signature"), "tool_use": ("partial_json",)}


def events_of(stream):
    """Return the data of each complete event, except pings."""
    named_events = [
        (name.decode(), json.loads(data)) for name, data in re.findall(rb"event: (.*)\ndata: (.*)\n", stream)
    ]
    assert all(name == event["type"] for name, event in named_events)
    return [event for name, event in named_events if name != "ping"]


def content_of(events):
    """Return the content blocks of the events from `message_start` to the end of the last block."""
    assert events[0]["type"] == "message_start"
    blocks = []
    block = None
    for event in events[1:]:
        assert event["index"] == len(blocks) and (block is None) == (event["type"] == "content_block_start"), event
        if event["type"] == "content_block_start":
            block = event["content_block"]
        elif event["type"] == "content_block_delta":
            (field,) = event["delta"].keys() - {"type"}
            assert field in DELTAS[block["type"]]
            block[field] = block.get(field, "") + event["delta"][field]
        else:
            if "partial_json" in block:
                block["input"] = json.loads(block.pop("partial_json"))
            blocks = [*blocks, block]
            block = None
    assert block is None
    return blocks


def message_of(stream):
    """Return what the same request without streaming would have returned."""
    *events, last, stop = events_of(stream)
    assert (last["type"], stop["type"]) == ("message_delta", "message_stop"), stop
    return {**events[0]["message"], "content": content_of(events), **last["delta"], "usage": last["usage"]}

"""Reads a body of `/v1/messages` as a chat."""

import json

from infctl_daemon.gateway.protocols.messages.request import read_messages

LOOK = {"name": "look", "input_schema": {"type": "object"}}
SEARCH = {"type": "web_search_20250305", "name": "web_search"}


def read(*messages, **fields):
    body = {"model": "m", "max_tokens": 8, "messages": messages or [{"role": "user", "content": "Hi"}], **fields}
    return read_messages(json.dumps(body).encode())

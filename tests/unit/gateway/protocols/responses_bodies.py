"""Reads a body of `/v1/responses` as a chat."""

import json

from infctl_daemon.gateway.protocols.responses.request import read_responses, responses_request

LOOK = {"type": "function", "name": "look", "parameters": {"type": "object"}}


def translated(**fields):
    body = read_responses(json.dumps({"model": "m", "input": "Hi", **fields}).encode())
    return responses_request(body, [], body.items)

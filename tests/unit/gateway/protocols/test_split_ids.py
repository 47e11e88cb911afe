"""Decoding ids in slices gives what one decoder call gives."""

import json

import pytest

from infctl_daemon.gateway.protocols import json_body

LISTS = ["[]", "[ ]", "[7]", "[1,22,333,4444,-5]", "[ 1 ,\n22 , 333\t]"]
OTHERS = ["null", '"[1,2]"', "[[1,2],[3,4]]", '[1,2,3,"4,5,6"]', "[1,2,3,4.0]", "[1,2,[3,4,5],6]", "[1,2,true]"]


@pytest.mark.parametrize("text", LISTS + OTHERS)
def test_slices_of_any_size(monkeypatch, text):
    body = f'{{"prompt": {text} , "n": 2}}'.encode()
    monkeypatch.setattr(json_body, "YIELD_SECONDS", 0)
    for size in range(1, 20):
        monkeypatch.setattr(json_body, "DECODE_BYTES", size)
        expected = (json.loads(text), b'{"prompt":[],"n":2}') if text in LISTS else (None, body)
        assert json_body.split_ids(body, json_body.raw_fields.decode(body), "prompt") == expected

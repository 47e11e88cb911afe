"""Response encoding: the official frame formats, event ids and comments."""

import json
import struct
import zlib

import pytest

from infctl.domain.request.events import ErrorType
from infctl.domain.request.replay import Sampling
from infctl_daemon.gateway.errors import error_body
from infctl_daemon.gateway.protocols.completions.response import CompletionResponseEncoder
from infctl_daemon.gateway.protocols.generate.response import GenerateResponseEncoder
from infctl_daemon.gateway.protocols.sse import data
from infctl_daemon.gateway.protocols.usage import Usage
from infctl_daemon.gateway.request.generation import GenerationJob, GenerationRequest, RequestBatch
from infctl_daemon.gateway.tokenizer.checksum import crc_of


def encoder(**change):
    fields = {"token_ids": True, "include_usage": True, "stream": True, **change}
    return CompletionResponseEncoder(RequestBatch([make_request()], **fields), 17, None, "r1")


def make_request():
    return GenerationRequest(model='mo"del', prompt=[1, 2, 3], sampling={}, max_new=9)


def job(**change):
    return GenerationJob(make_request(), [1, 2, 3], Sampling(9), (), **change)


def completion(**change):
    return encoder(**change).choice_encoder(0, "r1", job())


def native_encoder(**change):
    return GenerateResponseEncoder(RequestBatch([make_request()], stream=True, **change), "rev")


def native(**change):
    return native_encoder().choice_encoder(0, "r1", job(**change))


def blocks(data: bytes) -> list[list[str]]:
    assert data.endswith(b"\n\n")
    return [block.split("\n") for block in data.decode().rstrip("\n").split("\n\n")]


def body_of(block: list[str]) -> dict:
    (line,) = [line for line in block if line.startswith("data: ")]
    return json.loads(line[6:])


def test_the_crc_is_incremental():
    ids = [1, 70_000, 3]
    whole = zlib.crc32(struct.pack("<3I", *ids))
    assert crc_of(ids) == whole == crc_of(ids[1:], crc_of(ids[:1]))


def test_a_token_frame_carries_its_position_and_ids():
    (block,) = blocks(completion().tokens([5, 6], 'a"\n', b"id: 2-000000ab\n\n", ""))
    assert block[-1] == "id: 2-000000ab"
    frame = body_of(block)
    assert frame["id"] == "cmpl-r1" and frame["model"] == 'mo"del' and frame["object"] == "text_completion"
    (choice,) = frame["choices"]
    nulls = dict.fromkeys(("logprobs", "finish_reason", "matched_stop"))
    assert choice == {"index": 0, "text": 'a"\n', "token_ids": [5, 6], "prompt_token_ids": [1, 2, 3], **nulls}


def test_token_ids_are_returned_only_on_request():
    (block,) = blocks(completion(token_ids=False).tokens([5], "x", b"id: 1-0\n\n", ""))
    assert "token_ids" not in body_of(block)["choices"][0]


def test_a_comment_goes_inside_the_data_block_before_the_id():
    (block,) = blocks(completion().tokens([5], "x", b"id: 1-0\n\n", "infctl migrated"))
    assert [line.split(" ")[0] for line in block] == ["data:", ":", "id:"]


def test_finish_usage_and_done_have_no_id_line():
    response_encoder = encoder()
    choice_encoder = response_encoder.choice_encoder(0, "r1", job())
    choice_encoder.tokens([5, 6], "ab", b"id: 2-0\n\n", "")
    finish, usage, done = blocks(
        choice_encoder.finish("stop", "END", "c") + response_encoder.final_frames(Usage.of(3, 2))
    )
    assert not any(line.startswith("id:") for block in (finish, usage, done) for line in block)
    assert body_of(finish)["choices"][0] | {"text": "c", "finish_reason": "stop"} == body_of(finish)["choices"][0]
    assert body_of(usage)["usage"].items() >= {"prompt_tokens": 3, "completion_tokens": 2, "total_tokens": 5}.items()
    assert body_of(usage)["choices"] == []
    assert done == ["data: [DONE]"]


def test_a_non_streaming_response_is_complete():
    body = encoder().body([completion().choice([5, 6], "abc", "length", None)], Usage.of(3, 2))
    assert body["choices"][0]["text"] == "abc" and body["choices"][0]["token_ids"] == [5, 6]
    assert body["usage"].total_tokens == 5


def test_an_echoed_prompt_comes_once_and_first():
    choice_encoder = encoder(echo=True).choice_encoder(0, "r1", job(text="said "))
    frames = choice_encoder.tokens([5], "a", b"id: 1-0\n\n", "") + choice_encoder.tokens([6], "b", b"id: 2-0\n\n", "")
    assert [body_of(b)["choices"][0]["text"] for b in blocks(frames + choice_encoder.finish("stop", None, ""))] == [
        "said a",
        "b",
        "",
    ]
    assert (
        encoder(echo=True).choice_encoder(0, "r1", job(text="said ")).choice([5], "a", "stop", None)["text"] == "said a"
    )


def test_native_frames_are_cumulative_and_carry_the_streams_id():
    choice_encoder = native()
    choice_encoder.tokens([5], "a", b"id: 1-0\n\n", "")
    (block,) = blocks(choice_encoder.tokens([6], "b", b"id: 2-9\n\n", ""))
    frame = body_of(block)
    assert frame["text"] == "ab" and frame["output_ids"] == [5, 6]
    meta = frame["meta_info"]
    assert (meta["id"], meta["prompt_tokens"], meta["completion_tokens"]) == ("r1", 3, 2)
    assert meta["finish_reason"] is None
    finish, done = blocks(choice_encoder.finish("length", None, "") + native_encoder().final_frames(Usage.of(3, 2)))
    assert body_of(finish)["meta_info"]["finish_reason"] == {"type": "length", "length": 2, "ignored_stop": None}
    assert done == ["data: [DONE]"]


def test_cached_and_fully_encoded_native_frames_are_equal():
    cached = native()
    uncached = native_encoder(listed=True).choice_encoder(0, "r1", job())
    for ids, text in ([7], 'a"\\'), ([], "\n"), ([8, 9], "é😀\x01"), ([1], ""):
        (block,), (other,) = (
            blocks(choice_encoder.tokens(ids, text, b"id: 1-0\n\n", "note")) for choice_encoder in (cached, uncached)
        )
        assert {**body_of(block), "index": 0} == body_of(other) and block[1:] == other[1:]


def test_engine_metadata_is_returned_without_its_request_id():
    choice_encoder = native()
    choice_encoder.on_meta({"id": "secret-rid", "prompt_tokens": 99, "hidden_states": [0.5]})
    (block,) = blocks(choice_encoder.tokens([5], "a", b"id: 1-0\n\n", ""))
    meta = body_of(block)["meta_info"]
    assert meta["id"] == "r1" and meta["prompt_tokens"] == 3
    assert meta["hidden_states"] == [0.5] and "index" not in body_of(block)


def test_answers_of_a_native_list_are_numbered():
    frame = body_of(
        blocks(native_encoder(listed=True).choice_encoder(3, "r1", job()).tokens([5], "a", b"id: 1-0\n\n", ""))[0]
    )
    assert frame["index"] == 3
    assert native_encoder(listed=True).body([{"text": "x"}], Usage.of(1, 1)) == [{"text": "x"}]
    assert native_encoder().body([{"text": "x"}], Usage.of(1, 1)) == {"text": "x"}


@pytest.mark.parametrize("kind", list(ErrorType))
def test_every_error_has_a_retryable_flag(kind):
    (block,) = blocks(data(error_body(kind, "why")))
    error = body_of(block)["error"]
    assert error["type"] == kind.value and error["message"] == "why"
    assert error["retryable"] is (kind in {ErrorType.OVERLOADED, ErrorType.UNAVAILABLE, ErrorType.NOT_RECOVERABLE})

"""The wire format of /generate: framing, key order and cumulative fields."""

import json
from itertools import pairwise

from tests.conformance.engines import REVISION, Engine
from tests.conformance.streams import HEAD, TAIL, body, call, fresh_rid, stream

MIDDLE = HEAD + TAIL
FIRST = [*MIDDLE, "response_sent_to_client_ts"]
LAST = [*HEAD, "weight_versions", *TAIL, "e2e_latency"]
WHOLE = [*LAST, "response_sent_to_client_ts"]


async def test_stream_is_served_as_chunked_event_stream(engine: Engine):
    response = await stream(engine, body())
    assert response.status == 200
    assert response.headers["content-type"] == "text/event-stream; charset=utf-8"
    assert response.headers["transfer-encoding"] == "chunked"
    assert response.headers["server"] == "uvicorn"


async def test_frames_are_compact_json_lines(engine: Engine):
    response = await stream(engine, body())
    assert response.done
    for frame in response.raw[:-1]:
        assert frame.startswith(b'data: {"text":"')
        assert b"\n" not in frame
        parsed = json.loads(frame[6:])
        again = json.dumps(parsed, ensure_ascii=False, separators=(",", ":")).encode()
        assert len(again) == len(frame) - 6, (again, frame)


async def test_keys_and_their_order(engine: Engine):
    response = await stream(engine, body(max_new=6))
    frames = response.frames
    assert all(list(f) == ["text", "output_ids", "meta_info"] for f in frames)
    metas = [list(f["meta_info"]) for f in frames]
    assert metas[0] == FIRST
    assert metas[1:-1] == [MIDDLE] * (len(frames) - 2)
    assert metas[-1] == LAST


async def test_values_of_the_meta_info(engine: Engine):
    rid = fresh_rid("meta")
    response = await stream(engine, body(rid, max_new=5, ids=[40, 41, 42]))
    last = response.last["meta_info"]
    assert last["id"] == rid
    assert response.finish == {"type": "length", "length": 5}
    assert list(last["finish_reason"]) == ["type", "length", *([] if engine.old else ["ignored_stop"])]
    assert last["prompt_tokens"] == 3
    assert last["completion_tokens"] == 5
    assert last["weight_version"] == REVISION
    assert last["weight_versions"] == [{"version": REVISION, "start": 0, "end": 5}]
    assert (last["num_retractions"], last["reasoning_tokens"], last["dp_rank"]) == (0, 0, None)
    assert 0 < last["e2e_latency"] < 60
    assert isinstance(response.frames[0]["meta_info"]["response_sent_to_client_ts"], float)
    assert all(f["meta_info"]["finish_reason"] is None for f in response.frames[:-1])


async def test_ids_and_text_are_cumulative(engine: Engine):
    response = await stream(engine, body(max_new=24))
    before: dict = {"output_ids": [], "text": ""}
    for frame in response.frames:
        ids = frame["output_ids"]
        text = frame["text"]
        assert ids[: len(before["output_ids"])] == before["output_ids"]
        assert text.startswith(before["text"]) or before["text"].rstrip("\ufffd") in text
        before = frame
    counts = response.token_counts
    for frame, (count, next_count) in zip(response.frames[:-1], pairwise(counts), strict=True):
        assert 0 < count < next_count
        assert count <= len(frame["output_ids"]) <= next_count
    assert len(response.ids) == counts[-1] == 24


async def test_one_frame_a_token_when_the_reader_keeps_up(engine: Engine):
    """SGLang merges frames whenever its HTTP process falls behind, which a test cannot prevent."""
    response = await stream(engine, body(max_new=64))
    lengths = response.token_counts
    steps = [after - before for before, after in pairwise(lengths)]
    assert lengths[-1] == 64
    assert min(steps[:-1]) == 1  # the last frame may add one token at any interval


async def test_stream_interval_of_the_request(engine: Engine):
    response = await stream(engine, body(max_new=12, stream_interval=5))
    *earlier, last = response.token_counts
    assert earlier
    assert set(earlier) <= {1, 6, 11}  # some may be merged
    assert last == 12


async def test_whole_answer(engine: Engine):
    rid = fresh_rid("whole")
    answer = await call(engine, body(rid, max_new=5, stream=False))
    assert answer.status_code == 200
    assert answer.headers["content-type"] == "application/json"
    response = answer.json()
    assert list(response) == ["text", "output_ids", "meta_info"]
    assert list(response["meta_info"]) == WHOLE
    assert response["meta_info"]["id"] == rid
    assert len(response["output_ids"]) == 5


async def test_whole_answer_equals_stream(engine: Engine):
    whole = (await call(engine, body(max_new=16, stream=False))).json()
    streamed = await stream(engine, body(max_new=16))
    assert whole["output_ids"] == streamed.ids
    assert whole["text"] == streamed.last["text"]


async def test_a_missing_rid_is_made_up(engine: Engine):
    request = body(max_new=1, stream=False)
    del request["rid"]
    response = (await call(engine, request)).json()
    assert len(response["meta_info"]["id"]) == 32


async def test_repeated_prompt_is_cached_up_to_its_last_token(engine: Engine):
    prompt = [60, 61, 62, 63, 64, 65, 66, 67]
    await call(engine, body(max_new=2, stream=False, ids=prompt))
    response = (await call(engine, body(max_new=2, stream=False, ids=prompt))).json()["meta_info"]
    assert response["cached_tokens"] == len(prompt) - 1
    assert response["cached_tokens_details"] == {"device": len(prompt) - 1, "host": 0}

"""How an engine rejects invalid requests, in streaming and non-streaming mode."""

import pytest

from tests.conformance.engines import CONTEXT, Engine
from tests.conformance.streams import PROMPT, body, call, stream

JSON = {"Content-Type": "application/json"}


async def post(engine: Engine, content: bytes):
    async with engine.client() as client:
        return await client.post("/generate", content=content, headers=JSON)


@pytest.mark.parametrize(
    "content",
    [
        b'{"text": "a", "stream": tru',
        b"",
        b"[1]",
        b'{"text": 5, "stream": true}',
        b'{"input_ids": "abc", "stream": true}',
        b'{"input_ids": ["a"], "stream": true}',
        b'{"text": "a", "rid": 5}',
        b'{"text": "a", "sampling_params": {"temperature": NaN}}',
        b'{"text": "a", "sampling_params": {"temperature": Infinity}, "stream": true}',
    ],
    ids=["cut", "empty", "list", "text-int", "ids-str", "ids-of-str", "rid-int", "nan", "infinity"],
)
async def test_malformed_body_is_400(engine: Engine, content: bytes):
    answer = await post(engine, content)
    assert answer.status_code == 400
    response = answer.json()
    assert list(response) == ["object", "message", "type", "param", "code"]
    assert (response["object"], response["type"], response["param"], response["code"]) == (
        "error",
        "Bad Request",
        None,
        400,
    )
    assert "validation error" in response["message"]


@pytest.mark.parametrize(
    ("params", "message"),
    [
        ({"max_new_tokens": "x"}, 'invalid type: string "x", expected i64'),
        ({"max_new_tokens": 1.5}, "invalid type: floating point `1.5`, expected i64"),
        ({"stop": 5}, "invalid type: integer `5`, expected a value or an array of values for StringOrList"),
        ({"stop_token_ids": "x"}, 'invalid type: string "x", expected a sequence'),
        ({"no_such_parameter": 1}, "unknown field `no_such_parameter`, expected one of `max_new_tokens`, `stop`"),
    ],
)
@pytest.mark.parametrize("streaming", [True, False])
async def test_mistyped_sampling_parameters_are_400(engine: Engine, params: dict, message: str, streaming: bool):
    answer = await call(engine, {"text": "a", "stream": streaming, "sampling_params": params})
    assert answer.status_code == 400
    assert list(answer.json()) == ["error"]
    assert answer.json()["error"].startswith(message)


REFUSED = [
    ({}, {}, "Either text, input_ids or input_embeds should be provided."),
    ({"input_ids": []}, {}, "input_ids cannot be empty."),
    ({"text": "a"}, {"max_new_tokens": -3}, "max_new_tokens must be at least 0, got -3."),
    ({"text": "a"}, {"temperature": -1}, "temperature must be a non-negative finite number, got -1."),
    ({"text": "a"}, {"top_p": 2}, "top_p must be in (0, 1], got 2."),
    ({"text": "a"}, {"top_k": 0}, "top_k must be -1 (disable) or at least 1, got 0."),
    (
        {"text": "a"},
        {"max_new_tokens": 2, "min_new_tokens": 5},
        "min_new_tokens must be in [0, max_new_tokens(2)], got 5.",
    ),
]


@pytest.mark.parametrize(("prompt", "params", "message"), REFUSED, ids=[r[2][:28] for r in REFUSED])
async def test_refusal_is_error_frame_or_400(engine: Engine, prompt: dict, params: dict, message: str):
    response = await stream(engine, {**prompt, "stream": True, "sampling_params": params})
    assert response.status == 200
    error = {"message": message, "type": "invalid_request_error", "code": 400, "retryable": False}
    assert response.frames == [{"error": error}]
    assert list(response.frames[0]["error"]) == ["message", "type", "code", "retryable"]
    assert response.done
    answer = await call(engine, {**prompt, "stream": False, "sampling_params": params})
    assert answer.status_code == 400
    assert answer.json() == {"error": {"message": message}}


@pytest.mark.parametrize(
    ("prompt", "max_new", "message", "old_message"),
    [
        (CONTEXT, 1, "Input length (4096 tokens) exceeds", "The input (4096 tokens) is longer than"),
        (CONTEXT - 5, 1, "Input length (4091 tokens) exceeds the maximum allowed length (4090 tokens).", None),
        (4000, 97, "Requested token count exceeds the model's maximum context length", None),
    ],
)
async def test_a_request_beyond_the_context_is_refused(
    engine: Engine, prompt: int, max_new: int, message: str, old_message: str | None
):
    answer = await call(engine, body(max_new=max_new, ids=[50] * prompt, stream=False))
    assert answer.status_code == 400
    error_message = answer.json()["error"]["message"]
    assert error_message.startswith(old_message or message if engine.old else message)
    assert engine.old or "This model's maximum context length is" in error_message
    response = await stream(engine, body(max_new=max_new, ids=[50] * prompt))
    by_scheduler = engine.old and prompt == CONTEXT - 5  # an abort frame instead of an error frame
    assert (response.finish if by_scheduler else response.last["error"])["message"] == error_message
    assert response.status == 200 and response.done


async def test_reported_length_limits_are_applied(engine: Engine):
    async with engine.client() as client:
        info = (await client.get("/server_info")).json()
    assert (info.get("max_req_len"), info["max_req_input_len"]) == (None if engine.old else CONTEXT, CONTEXT - 6)
    longest = info["max_req_input_len"] - engine.old  # 0.5.23's limit is exclusive
    assert (await call(engine, body(max_new=1, ids=[50] * longest, stream=False))).status_code == 200
    assert (await call(engine, body(max_new=1, ids=[50] * (longest + 1), stream=False))).status_code == 400


async def test_unknown_keys_of_the_body_are_ignored(engine: Engine):
    answer = await call(engine, {**body(max_new=1, stream=False), "no_such_key": 3})
    assert answer.status_code == 200


async def test_ids_win_over_text(engine: Engine):
    both = await call(engine, {**body(max_new=3, stream=False, ids=[45, 46]), "text": PROMPT})
    ids = await call(engine, body(max_new=3, stream=False, ids=[45, 46]))
    assert both.json()["meta_info"]["prompt_tokens"] in (2, len(PROMPT))
    assert both.status_code == ids.status_code == 200


async def test_ids_outside_the_vocabulary_are_taken(two_ranks: Engine):
    """The engine does not check them, so a gateway must. With a single rank they crash SGLang."""
    for token in (100_000, -1):
        answer = await call(two_ranks, body(max_new=1, stream=False, ids=[token]))
        assert answer.status_code == 200


LORA_OFF = (
    "LoRA adapter 'one' was requested, but LoRA is not enabled. Please launch the server with --enable-lora flag and "
    "preload adapters using --lora-paths or /load_lora_adapter endpoint."
)


async def test_adapter_of_an_engine_without_adapters_is_refused(engine: Engine):
    answer = await call(engine, {**body(stream=False), "lora_path": "one"})
    assert (answer.status_code, answer.json()) == (400, {"error": {"message": LORA_OFF}})
    response = await stream(engine, {**body(), "lora_path": "one"})
    assert response.status == 200
    assert response.frames[0]["error"]["message"] == LORA_OFF
    plain = await call(engine, {**body(stream=False), "lora_path": ""})
    assert plain.status_code == 200


async def test_adapters_cannot_be_loaded_into_an_engine_without_them(engine: Engine):
    error_message = "LoRA is not enabled. Please set `--enable-lora` to enable LoRA."
    expected = {
        "rid": None,
        "http_worker_ipc": None,
        "success": False,
        "error_message": error_message,
        "loaded_adapters": None,
    }
    async with engine.admin() as client:
        load = await client.post("/load_lora_adapter", json={"lora_name": "one", "lora_path": "/x"})
        unload = await client.post("/unload_lora_adapter", json={"lora_name": "one"})
    assert (load.status_code, load.json()) == (400, expected)
    assert (unload.status_code, unload.json()) == (400, expected)
    async with engine.client() as client:
        assert (await client.post("/load_lora_adapter", json={})).status_code == 401

"""Request bodies for comparing the gateway with plain SGLang, as fields to add to each route's smallest request."""

import json

CHAT = "/v1/chat/completions"
COMPLETION = "/v1/completions"
GENERATE = "/generate"
USER = {"role": "user", "content": "The worker waits 漢字"}
SMALLEST = {
    CHAT: {"model": "tiny", "messages": [USER], "temperature": 0, "max_tokens": 4},
    COMPLETION: {"model": "tiny", "prompt": "the worker sends", "temperature": 0, "max_tokens": 4},
    GENERATE: {"text": "the worker sends", "sampling_params": {"temperature": 0, "max_new_tokens": 4}},
}
# token ids of the tiny model
END = 1
LETTER_A = 71
HALF_A_CHARACTER = 179
SCHEMA = {"enum": ["a"]}
LOOK = {"name": "look", "parameters": {"type": "object", "properties": {}}}
CALL = {"id": "c1", "type": "function", "function": {"name": "look", "arguments": "{}"}}
USAGE = {"stream": True, "stream_options": {"include_usage": True}}
TAG = {"type": "structural_tag", "format": {"type": "const_string", "value": "ab"}}
_PICKLED_CLASS = b"csglang.srt.sampling.custom_logit_processor\nDisallowedTokensLogitsProcessor\n."
WITH_PROCESSOR = {
    "custom_logit_processor": json.dumps({"callable": _PICKLED_CLASS.hex()}),
    "custom_params": {"token_ids": [token for token in range(512) if token != LETTER_A]},
}


def history(*messages):
    return {"messages": [USER, *messages, USER]}


def assistant(**fields):
    return {"role": "assistant", **fields}


def params(**fields):
    return {"sampling_params": SMALLEST[GENERATE]["sampling_params"] | fields}


_OPENAI = [
    {},
    USAGE,
    {"stream": True, "stream_options": {"include_usage": None, "continuous_usage_stats": True}},
    {"max_tokens": 2.0, "n": "1", "ignore_eos": "yes", "stream": 0, "top_p": "0.5", "top_k": True, "seed": 3.0},
    {"n": 2},
    {"n": 2, **USAGE},
    {"rid": "mine", "user": "me", "priority": None, "extra_key": "k", "session_id": "s", "routed_dp_rank": None},
    {"stop": "aa", "logit_bias": {LETTER_A: 100}},
    {"stop": ["aa"], "logit_bias": {LETTER_A: 100}, "no_stop_trim": True, **USAGE},
    {"stop_regex": "a{2}", "logit_bias": {LETTER_A: 100}},
    {"stop_regex": ["aa"], "logit_bias": {LETTER_A: 100}},
    {
        "stop": [],
        "stop_token_ids": [],
        "logit_bias": {},
        "regex": "",
        "custom_params": {},
        "custom_logit_processor": "",
    },
    {"stop_token_ids": [10**6, -1]},
    {"stop_token_ids": [LETTER_A], "logit_bias": {LETTER_A: 100}},
    {"logit_bias": {END: 100}, "min_tokens": 2},
    {"logit_bias": {END: 100}, "skip_special_tokens": False, "no_stop_trim": True},
    {"logit_bias": {END: 100}, "ignore_eos": True, "skip_special_tokens": False},
    {"frequency_penalty": 2, "presence_penalty": -1, "repetition_penalty": 1.5, "min_p": 0.1},
    {"regex": "ab"},
    {"response_format": {"type": "text"}},
    {"response_format": {"type": "json_schema", "json_schema": {"name": "a", "schema": SCHEMA, "strict": False}}},
    {"response_format": TAG},
    {"return_token_ids": True},
    {"return_cached_tokens_details": True, "return_spec_tokens_details": True},
    {"images_config": {}, "mm_processor_kwargs": {}, "unknown": 1},
    {"max_tokens": 10**5},
    {"max_tokens": -1},
    {"n": 0},
    {"top_p": 2},
    {"top_p": 2, "stream": True},
    {"temperature": "hot"},
    {"logit_bias": {10**6: 1}},
    {"return_hidden_states": "last"},
    {"response_format": {"type": "json_schema"}},
]
_CHAT = [
    {"max_tokens": 0},
    {"max_tokens": True},
    {"max_tokens": None, "logit_bias": {END: 100}},
    {"max_tokens": 9, "max_completion_tokens": 2},
    {"add_generation_prompt": False},
    {"messages": [USER, assistant(content="The")], "continue_final_message": True, "add_generation_prompt": False},
    {"messages": [USER, assistant(content="The")]},
    {"messages": [{"role": "user", "content": "the lease holds " * 2000}]},
    {"messages": []},
    {"input_ids": [300, 301, 302]},
    {"logprobs": True, "top_logprobs": 100},
    {"logprobs": True, "top_logprobs": 1, "logit_bias": {HALF_A_CHARACTER: 100}},
    {"logprobs": True, "logit_bias": {LETTER_A: 100}, **USAGE},
    {"top_logprobs": 2},
    {"functions": [LOOK], "function_call": "auto", "modalities": ["audio"]},
    {"response_format": {"type": "json_schema", "schema": SCHEMA}},
    {"reasoning": {"effort": "low"}, "reasoning_effort": 0.0, "thinking": {"type": "disabled"}, "task": "title"},
    {"reasoning_effort": "enormous"},
    {"return_prompt_token_ids": True, "return_meta_info": True, "logprobs": True},
    {"return_meta_info": True, "stream": True},
    {"return_input_ids_in_sglext": True, "return_output_ids_in_sglext": True, "n": 2},
    {"return_input_ids_in_sglext": True, "return_output_ids_in_sglext": True, **USAGE},
    {"tools": [{"function": LOOK}], "logit_bias": {3: 100}},
    {"tools": [], "tool_choice": "auto", "parallel_tool_calls": False},
    {"tools": [{"type": "function", "function": LOOK}], "tool_choice": "none"},
    {"tool_choice": "required"},
    {"messages": [{"role": "system", "content": "", "tools": [{"function": LOOK}]}, USER], "logit_bias": {3: 100}},
    history(assistant(content=None, tool_calls=[CALL]), {"role": "tool", "tool_call_id": "c1", "content": None}),
    history(assistant(tool_calls=[CALL]), {"role": "tool", "content": [{"type": "text", "text": "a"}]}),
    history(assistant(tool_calls=[{"function": {"name": "look", "arguments": {"a": 1}}}]), {"role": "function"}),
    history(assistant(content=None), assistant(), assistant(content=[]), assistant(content=None, tool_calls=[])),
    history(assistant(content=None, reasoning_content="So."), assistant(content="a", reasoning="So.", phase=None)),
    history(assistant(content="a", refusal=None, audio=None, function_call=None, annotations=[], tool_calls=None)),
    history(assistant(content=[{"type": "thinking", "thinking": "So."}, {"type": "reasoning", "text": "So."}])),
    history({"role": "tool", "content": [{"type": "tool_reference", "name": "look"}]}),
    history({"role": "user", "name": "me", "content": [{"type": "text", "text": "a", "cache_control": {}}]}),
    history(*({"role": role, "content": "a"} for role in ("System", "ASSISTANT", "developer", "latest_reminder"))),
    history({"role": "user", "content": None}),
    history({"role": "king", "content": "a"}),
    history({"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:,"}}]}),
]
_COMPLETION = [
    {"prompt": ["one two", "three"], "rid": ["a", "b"], "extra_key": ["k", "l"]},
    {"prompt": [[300, 301], [302]], "echo": True},
    {"prompt": [300.0, 301], "echo": "true", **USAGE},
    {"prompt": "the lease holds " * 2000},
    {"prompt": ""},
    {"n": 2, "best_of": 1, "suffix": "end"},
    {"logprobs": True, "echo": True},
    {"logprobs": 21},
    {"logprobs": 1, "logit_bias": {HALF_A_CHARACTER: 100}},
    {"json_schema": json.dumps(SCHEMA)},
    {"return_token_ids": True, **USAGE},
    {"max_tokens": 0},
]
_GENERATE = [
    {},
    {"stream": True},
    {"stream": True, "return_logprob": True, "top_logprobs_num": 2, "logprob_start_len": 1},
    {"return_logprob": True, "logprob_start_len": None, "token_ids_logprob": [5], "return_text_in_logprobs": True},
    {"return_logprob": True, "logprob_start_len": 0, "top_logprobs_num": 2, "return_flat_raw_top_logprobs": True},
    {"return_logprob": True, "logprob_start_len": 0, **params(max_new_tokens=0)},
    {"input_ids": [300, 301], "logprob_start_len": 99},
    {"text": ["one two", "three"], "rid": "mine", "return_logprob": [True, False], "return_prompt_token_ids": True},
    {"rid": "mine", "return_prompt_token_ids": True, "stream": True},
    {"session_id": "s", "routing_key": "k", "conversation_id": "c", "no_logs": True, "log_metrics": False},
    {"text": "the lease holds " * 2000},
    {"text": None},
    params(max_new_tokens=0),
    params(max_new_tokens=0) | {"stream": True},
    params(ignore_eos=True, logit_bias={END: 100}),
    params(max_new_tokens=None, stop="aa", logit_bias={LETTER_A: 100}),
    params(max_new_tokens=10**5),
    params(n=2),
    params(stop_token_ids=[10**6, LETTER_A], logit_bias={LETTER_A: 100}),
    params(skip_special_tokens=None, logit_bias={3: 100}),
    params(spaces_between_special_tokens=False, skip_special_tokens=False, logit_bias={3: 100}, stream_interval=2),
    params(beam_width=3, n=2),
    params(top_k=0),
]
BODIES = {CHAT: _OPENAI + _CHAT, COMPLETION: _OPENAI + _COMPLETION, GENERATE: _GENERATE}

"""SGLang's HTTP layer with infctl's plugin, where a script replaces the scheduler. Run by SGLang's interpreter.

It imports SGLang once and prints the names of its parsers. For each line of standard input it then forks a server, and
prints that server's pid and port. Frames are as the scheduler's: cumulative, never ending in the beginning of a stop
string, and with the finish reason in the frame of the last token.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import importlib
import json
import multiprocessing
import os
import socket
import sys
import time
from functools import cache
from types import SimpleNamespace

import msgspec
import sglang
import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from jsonschema import Draft202012Validator
from sglang.srt.entrypoints import engine, http_server
from sglang.srt.entrypoints.openai import serving_responses
from sglang.srt.function_call.function_call_parser import FunctionCallParser
from sglang.srt.managers.detokenizer_manager import DetokenizerManager
from sglang.srt.managers.tokenizer_manager import TokenizerManager
from sglang.srt.parser.reasoning_parser import ReasoningParser
from sglang.srt.parser.response_template import tool_close_token_ids
from sglang.srt.plugins import load_plugins
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.server_args import PortArgs, ServerArgs, prepare_server_args

FLAGS = ["--device=cpu", "--attention-backend=torch_native", "--sampling-backend=pytorch", "--served-model-name=tiny"]

script = SimpleNamespace(parser_fault="")  # `Engine.dictate` describes the fields
script_changed = asyncio.Condition()


async def generate_request(manager, request, http_request=None):
    request.normalize_batch_and_arguments()
    prompt = list(request.input_ids or manager.tokenizer.encode(request.text))
    sampling = request.sampling_params
    SamplingParams(**sampling)  # refuses unknown fields
    meta = {"id": request.rid, "prompt_tokens": len(prompt), "cached_tokens": 0, "weight_version": "default"}
    if request.rid[-13:-11] == "-s":  # a slice ahead of a replay; its output is discarded, so it needs no script
        progress = {"finish_reason": {"type": "length", "length": 1}, "completion_tokens": 1}
        yield {"text": "", "output_ids": [0], "meta_info": meta | progress}
        return
    script.requests.append({**sampling, "prompt": prompt, "require_reasoning": request.require_reasoning})
    script.fields = json.loads(json.dumps(vars(request), default=str))
    carried = len(prompt) - (script.prompt_length or len(prompt))
    if prompt[len(prompt) - carried :] != script.ids[:carried]:
        raise ValueError("the replay does not carry the beginning of the script")
    if receipt := (sampling.get("custom_params") or {}).get("infctl_k"):
        meta["infctl_ack"] = [receipt]
    for ids, finish in cut_into_frames(manager, script.ids[carried:], sampling):
        if finish or request.stream:
            await advance_to(carried + len(ids))
            text = detokenize(manager, ids, finish, sampling) if http_request else ""  # the plugin reads only ids
            progress = {"finish_reason": finish, "completion_tokens": len(ids), "reasoning_tokens": 0}
            yield {"text": text, "output_ids": ids, "meta_info": meta | progress}


async def advance_to(position):
    await asyncio.sleep(0)
    async with script_changed:
        await script_changed.wait_for(lambda: script.hold_after is None or position <= script.hold_after)
    script.position = position


def cut_into_frames(manager, output, sampling):
    stops = sampling.get("stop") or []
    if isinstance(stops, str):
        stops = [stops]
    stop_prefixes = tuple(stop[:length] for stop in stops for length in range(1, len(stop)))
    for count in range(1, len(output) + 1):
        raw_text = manager.tokenizer.decode(output[:count]) if stops else ""
        matches = [stop for stop in stops if stop in raw_text]
        if count == sampling.get("max_new_tokens"):
            finish = {"type": "length", "length": count}
        elif count == len(output):
            finish = {"type": "stop", "matched": output[-1]}
        elif matches:
            finish = {"type": "stop", "matched": matches[0]}
        elif count % script.frame_tokens or raw_text.endswith(stop_prefixes):
            continue
        else:
            finish = None
        yield output[:count], finish
        if finish:
            return


def detokenize(manager, ids, finish, sampling):
    def trim(output):
        return DetokenizerManager.trim_matched_stop(script.detokenizer, output, finish, sampling.get("no_stop_trim"))

    text = trim(manager.tokenizer.decode(trim(ids), skip_special_tokens=sampling.get("skip_special_tokens", True)))
    return text if finish else text.rstrip("\ufffd")


def add_parser_faults():
    parse = ReasoningParser.parse_stream_chunk

    def parse_with_fault(parser, text, *args, **kwargs):
        reasoning, content = parse(parser, text, *args, **kwargs)
        script.has_parsed = True
        if script.parser_fault == "raises" and content:
            raise RuntimeError("the script breaks this parser")
        if script.parser_fault == "differs" and reasoning:
            reasoning = reasoning.upper()
        return reasoning, content

    ReasoningParser.parse_stream_chunk = parse_with_fault


async def application(scope, receive, send):
    """Serve SGLang's routes and the script's. Each chunk of a streamed chat is preceded by its token position."""

    async def send_with_position(message):
        if message.get("more_body"):
            message["body"] = b"id: %d\n%b" % (script.position, message["body"])
        await send(message)

    match scope.get("path"):
        case "/script":
            vars(script).update(await Request(scope, receive).json())
            async with script_changed:
                script_changed.notify_all()
            await JSONResponse({})(scope, receive, send)
        case "/observations":
            await JSONResponse({"requests": script.requests, "has_parsed": script.has_parsed})(scope, receive, send)
        case "/fields":
            await JSONResponse(script.fields)(scope, receive, send)
        case "/v1/loads":
            load = {"timestamp": time.time(), "num_waiting_reqs": 0, "token_usage": 0.1}
            await JSONResponse({"loads": [load]})(scope, receive, send)
        case "/v1/chat/completions":
            await http_server.app(scope, receive, send_with_position)
        case _:
            await http_server.app(scope, receive, send)


def cache_repeated_work():
    """Checking the same schemas is much of a request's time, and inspecting the same classes much of a start's."""
    check_schema = Draft202012Validator.check_schema
    check_once = cache(lambda encoded: check_schema(json.loads(encoded)))
    Draft202012Validator.check_schema = lambda schema: check_once(json.dumps(schema))
    fields_once = cache(msgspec.structs.fields)
    msgspec.structs.fields = lambda struct: fields_once(struct if isinstance(struct, type) else type(struct))
    importlib.import_module("infctl_engine.routes").add_to(FastAPI())


def resolve_arguments(flags):
    arguments = prepare_server_args([*FLAGS, *flags])
    arguments.resolve_once()
    return arguments


def serve(listener, flags, model_type):
    arguments = resolve_arguments(flags)
    engine.publish(arguments, role="tokenizer")
    manager, templates = engine.init_tokenizer_manager(arguments, PortArgs.init_new(arguments))
    manager.max_req_len = manager.max_req_input_len = manager.model_config.context_len
    manager.model_config.hf_config.model_type = model_type
    tool_parser = manager.config_value("tool_call_parser")
    script.detokenizer = SimpleNamespace(
        is_tool_call_parser_gpt_oss=tool_parser == "gpt-oss",
        tool_close_token_ids=tool_close_token_ids(tool_parser, manager.tokenizer),
    )
    http_server.set_global_state(http_server._GlobalState(manager, templates, {}))
    http_server.app.is_single_tokenizer_mode = True
    http_server.app.server_args = arguments
    http_server.app.warmup_thread_kwargs = {}
    config = uvicorn.Config(application, log_level="error", timeout_keep_alive=600, timeout_graceful_shutdown=1)
    uvicorn.Server(config).run([listener])


def main():
    replies = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    TokenizerManager.generate_request = generate_request
    TokenizerManager.abort_request = lambda *args, **kwargs: None
    http_server._wait_and_warmup = lambda: None
    serving_responses.OpenAIServingResponses = lambda *args, **kwargs: None  # it downloads gpt-oss's vocabulary
    add_parser_faults()
    load_plugins()
    cache_repeated_work()
    resolve_arguments(sys.argv[1:])  # imports more, which the forks then share
    gc.freeze()
    parser = argparse.ArgumentParser()
    ServerArgs.add_cli_args(parser)
    installed = {
        "flags": [action.option_strings[0] for action in parser._actions],
        "version": sglang.__version__,
        "reasoning": list(ReasoningParser.DetectorMap),
        "tools": list(FunctionCallParser.ToolCallParserEnum),
    }
    print(json.dumps(installed), file=replies)
    for line in sys.stdin:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            fork = multiprocessing.get_context("fork")
            server = fork.Process(target=serve, args=[listener], kwargs=json.loads(line), daemon=True)
            server.start()
            print(json.dumps({"pid": server.pid, "port": listener.getsockname()[1]}), file=replies)


if __name__ == "__main__":
    main()

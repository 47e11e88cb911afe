"""Sends requests through each Python client library, in the environment of `make clients`.

The first line of input is a JSON object with the gateway's `url`, the `model`, `headers`, `max_tokens`, a `tool`,
`prompts` by kind, and optionally a `pattern` for structured output. After one short request per library, the program
prints how many requests it will send. After the next line of input it sends them all at once, and prints the outcomes.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import anthropic
import litellm
import openai
import pydantic
from langchain_anthropic import ChatAnthropic
from langchain_openai import ChatOpenAI

JOB = json.loads(input())
URL = JOB["url"]
MODEL = JOB["model"]
HEADERS = JOB["headers"]
TOOL = JOB["tool"]
KEY = "none"
OPENAI = openai.OpenAI(base_url=f"{URL}/v1", api_key=KEY, default_headers=HEADERS, max_retries=0)
ANTHROPIC = anthropic.Anthropic(base_url=URL, api_key=KEY, default_headers=HEADERS, max_retries=0)
CHAT_TOOL = {"type": "function", "function": TOOL}
ANTHROPIC_TOOL = {"name": TOOL["name"], "input_schema": TOOL["parameters"]}
litellm.telemetry = False
litellm.suppress_debug_info = True


class Place(pydantic.BaseModel):
    where: str = pydantic.Field(pattern=JOB.get("pattern"))


def user(prompt):
    return [{"role": "user", "content": prompt}]


def of_chat(completion):
    message = completion.choices[0].message
    return message.content or "", [json.loads(call.function.arguments) for call in message.tool_calls or ()]


def openai_chat(prompt, limit, tools):
    """Not streamed."""
    more = {"tools": [CHAT_TOOL]} if tools else {}
    request = {"model": MODEL, "messages": user(prompt), "max_tokens": limit, "temperature": 0, **more}
    return of_chat(OPENAI.chat.completions.create(**request))


def openai_chat_stream(prompt, limit, tools):
    more = {"tools": [CHAT_TOOL]} if tools else {}
    request = {"model": MODEL, "messages": user(prompt), "max_tokens": limit, "temperature": 0, **more}
    with OPENAI.chat.completions.stream(**request) as stream:
        return of_chat(stream.until_done().current_completion_snapshot)


def openai_responses(prompt, limit, tools):
    more = {"tools": [{"type": "function", **TOOL}]} if tools else {}
    with OPENAI.responses.stream(model=MODEL, input=prompt, max_output_tokens=limit, temperature=0, **more) as stream:
        events = list(stream)
    response = events[-1].response
    assert "".join(e.delta for e in events if e.type == "response.output_text.delta") == response.output_text
    calls = [json.loads(item.arguments) for item in response.output if item.type == "function_call"]
    return response.output_text, calls


def anthropic_stream(prompt, limit, tools):
    more = {"tools": [ANTHROPIC_TOOL]} if tools else {}
    request = {"model": MODEL, "messages": user(prompt), **more}
    assert ANTHROPIC.messages.count_tokens(**request).input_tokens > 0
    with ANTHROPIC.messages.stream(max_tokens=limit, extra_body={"temperature": 0}, **request) as stream:
        text = "".join(stream.text_stream)
        return text, [block.input for block in stream.get_final_message().content if block.type == "tool_use"]


def through_litellm(provider, base):
    def call(prompt, limit, tools):
        request = {"messages": user(prompt), "max_tokens": limit, "tools": [CHAT_TOOL] if tools else None}
        target = {"model": f"{provider}/{MODEL}", "api_base": base, "api_key": KEY, "extra_headers": dict(HEADERS)}
        chunks = litellm.completion(stream=True, temperature=0, max_retries=0, **target, **request)
        return of_chat(litellm.stream_chunk_builder(list(chunks)))

    return call


def through_langchain(kind, base):
    def call(prompt, limit, tools):
        target = {"model": MODEL, "base_url": base, "api_key": KEY, "default_headers": HEADERS, "max_retries": 0}
        model = kind(max_tokens=limit, temperature=0, **target)
        first, *rest = (model.bind_tools([CHAT_TOOL]) if tools else model).stream(prompt)
        message = first + rest
        return str(message.text), [call["args"] for call in message.tool_calls]

    return call


def openai_parse(prompt, limit, tools):
    request = {"model": MODEL, "messages": user(prompt), "temperature": 0, "max_tokens": limit}
    return OPENAI.chat.completions.parse(response_format=Place, **request).choices[0].message.parsed.where, []


def openai_strict_call(prompt, limit, tools):
    """Streamed, so only a continued grammar can complete it. The library validates the arguments."""
    messages = user(prompt)
    tool = openai.pydantic_function_tool(Place, name=TOOL["name"])
    request = {"model": MODEL, "messages": messages, "temperature": 0, "tools": [tool], "parallel_tool_calls": False}
    with OPENAI.chat.completions.stream(max_tokens=limit, **request) as stream:
        message = stream.get_final_completion().choices[0].message
    return message.content or "", [call.function.parsed_arguments.model_dump() for call in message.tool_calls]


CLIENTS = {
    "openai chat": openai_chat,
    "openai chat stream": openai_chat_stream,
    "openai responses": openai_responses,
    "anthropic": anthropic_stream,
    "litellm openai": through_litellm("openai", f"{URL}/v1"),
    "litellm anthropic": through_litellm("anthropic", URL),
    "langchain openai": through_langchain(ChatOpenAI, f"{URL}/v1"),
    "langchain anthropic": through_langchain(ChatAnthropic, URL),
}


def outcome(client, prompt, limit, tools=False):
    try:
        text, calls = client(prompt, limit, tools)
    except Exception as error:
        return {"error": type(error).__name__, "message": str(error)[:500]}
    return {"text": text, "calls": calls}


def main():
    prompts = JOB["prompts"]
    kinds = [kind for kind in ("text", "call") if kind in prompts]
    requests = {f"{name}, {kind}": (client, kind) for name, client in CLIENTS.items() for kind in kinds}
    requests["openai, parse"] = openai_parse, "parse"
    if "call" in kinds:
        requests["openai strict, call"] = openai_strict_call, "call"
    results = {
        f"{name}, too long": outcome(CLIENTS[name], "word " * 50_000, 16) for name in CLIENTS if "litellm" in name
    }
    with ThreadPoolExecutor(len(requests)) as pool:
        for client in (*CLIENTS.values(), openai_parse):
            outcome(client, "Hi", 1)  # the libraries import much on first use
        print(len(requests), flush=True)
        sys.stdin.readline()
        running = {
            name: pool.submit(
                outcome, client, prompts[kind], None if kind == "parse" else JOB["max_tokens"], kind == "call"
            )
            for name, (client, kind) in requests.items()
        }
        results |= {name: future.result() for name, future in running.items()}
    print(json.dumps(results))


main()

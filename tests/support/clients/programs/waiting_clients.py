"""Streams one answer through each Python client library at each URL, in the environment of `make clients`.

The argument is a JSON object with the `urls`, the `prompt`, and a `timeout` in seconds that replaces the libraries'
own. Without that, every setting is the default. The program prints how many requests it sends at once, sends them for
each line of input, and prints all texts at the end of the input.
"""

import asyncio
import json
import sys

import anthropic
import openai
from langchain_anthropic import ChatAnthropic
from langchain_openai import ChatOpenAI

JOB = json.loads(sys.argv[1])
PROMPT = JOB["prompt"]
MESSAGES = [{"role": "user", "content": PROMPT}]
SETTINGS = {"api_key": "none"} | ({"timeout": JOB["timeout"]} if JOB["timeout"] else {})
CHUNK_TIMEOUT = {"stream_chunk_timeout": JOB["timeout"]} if JOB["timeout"] else {}
MAX_TOKENS = 4000


async def openai_chat(url):
    client = openai.AsyncOpenAI(base_url=f"{url}/v1", **SETTINGS)
    async with client, client.chat.completions.stream(model="tiny", messages=MESSAGES) as stream:
        message = (await stream.get_final_completion()).choices[0].message
    assert message.role == "assistant"
    return message.content


async def openai_responses(url):
    client = openai.AsyncOpenAI(base_url=f"{url}/v1", **SETTINGS)
    async with client, client.responses.stream(model="tiny", input=PROMPT) as stream:
        return (await stream.get_final_response()).output_text


async def anthropic_messages(url):
    client = anthropic.AsyncAnthropic(base_url=url, **SETTINGS)
    async with client, client.messages.stream(model="tiny", messages=MESSAGES, max_tokens=MAX_TOKENS) as stream:
        return await stream.get_final_text()


async def read_langchain(model):
    return "".join([str(chunk.text) async for chunk in model.astream(PROMPT)])


async def langchain_chat(url):
    return await read_langchain(ChatOpenAI(model="tiny", base_url=f"{url}/v1", **SETTINGS, **CHUNK_TIMEOUT))


async def langchain_responses(url):
    settings = {"use_responses_api": True, **SETTINGS, **CHUNK_TIMEOUT}
    return await read_langchain(ChatOpenAI(model="tiny", base_url=f"{url}/v1", **settings))


async def langchain_messages(url):
    return await read_langchain(ChatAnthropic(model="tiny", base_url=url, max_tokens=MAX_TOKENS, **SETTINGS))


CLIENTS = (openai_chat, openai_responses, anthropic_messages, langchain_chat, langchain_responses, langchain_messages)


async def read_text(client, url):
    try:
        return await client(url)
    except Exception as error:
        return f"{client.__name__} at {url}: {error!r}"


async def main():
    print(len(CLIENTS) * len(JOB["urls"]), flush=True)
    tasks = []
    while await asyncio.to_thread(sys.stdin.readline):
        tasks += [asyncio.create_task(read_text(client, url)) for client in CLIENTS for url in JOB["urls"]]
    print(json.dumps(await asyncio.gather(*tasks)))


asyncio.run(main())

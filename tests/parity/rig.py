"""A real gateway and etcd in front of SGLang's HTTP layer, whose output the test dictates."""

import asyncio
import contextlib
import hashlib
import itertools
import json
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from infctl.store.records.cluster import EndpointRecord
from infctl_daemon.engine.plugin import provide
from infctl_daemon.node.launch.endpoint import read_http_options
from tests.parity.call_syntax import BARE_ARGUMENTS, JSON_LIST
from tests.parity.cases import Case
from tests.parity.clients import Chat, Json, Reply
from tests.parity.families import QWEN_3, Family
from tests.parity.model import CONTEXT, Model
from tests.support.engines.real_engine import SGLANG_PYTHON, fast_start
from tests.support.fakes.scripted_engines import Stage, staged

CAPABILITIES = ("frames", "chat", "grammar", "packed_ids")
REPLY_TIMEOUT = aiohttp.ClientTimeout(total=90)


@dataclass
class Reference:
    """A case, and what SGLang's own chat route made of it."""

    family: Family
    case: Case
    request: Json
    output: str
    scheduled: Json  # what reached the scheduler
    streamed: Reply
    whole: Reply


@dataclass
class Engine:
    model: Model
    pid: int
    record: EndpointRecord
    http: aiohttp.ClientSession

    async def dictate(
        self,
        output: str,
        *,
        prompt_length: int = 0,
        hold_after: int | None = None,
        frame_tokens: int = 1,
        parser_fault: str = "",
    ) -> None:
        """Answer every request with `output`. Input beyond `prompt_length` is a replay's, and is not said again."""
        await self._change_script(
            ids=self.model.tokenizer.encode(output).ids,
            prompt_length=prompt_length,
            hold_after=hold_after,
            frame_tokens=frame_tokens,
            parser_fault=parser_fault,
            requests=[],
            has_parsed=False,
        )

    async def repeat(self, reference: Reference, **options: Any) -> None:
        await self.dictate(reference.output, prompt_length=len(reference.scheduled["prompt"]), **options)

    async def hold_after(self, position: int | None) -> None:
        await self._change_script(hold_after=position)

    async def requests(self) -> list[Json]:
        """Return what has reached the scheduler since `dictate`."""
        return (await self._observe())["requests"]

    async def last_fields(self) -> Json:
        """Return all fields of the last request that reached the scheduler."""
        async with self.http.get(self.record.url + "/fields") as response:
            return await response.json()

    async def has_parsed(self) -> bool:
        return (await self._observe())["has_parsed"]

    async def _observe(self) -> Json:
        async with self.http.get(self.record.url + "/observations") as response:
            return await response.json()

    async def _change_script(self, **changes: Any) -> None:
        async with self.http.post(self.record.url + "/script", json=changes, raise_for_status=True) as response:
            await response.read()


class Rig:
    def __init__(self, stage: Stage, front_end: asyncio.subprocess.Process, installed: Json) -> None:
        self.stage = stage
        self.installed = installed
        self._front_end = front_end
        self._group_numbers = itertools.count()
        self._models: dict[str, Model] = {}
        self._engines: list[Engine] = []

    def has_parsers(self, family: Family) -> bool:
        has_reasoning_parser = family.reasoning_parser in ("", *self.installed["reasoning"])
        return has_reasoning_parser and family.tool_parser in self.installed["tools"]

    async def start(
        self,
        family: Family,
        capabilities: tuple[str, ...] = CAPABILITIES,
        more_flags: tuple[str, ...] = (),
        routes: tuple[str, ...] = (),
    ) -> Engine:
        """Start an engine, and wait until the gateway routes to it."""
        if not self.has_parsers(family):
            pytest.skip(f"SGLang {self.installed['version']} lacks a parser of {family.name}")
        if family.name not in self._models:
            self._models[family.name] = Model(self.stage.cluster.folder / family.name, family)
        model = self._models[family.name]
        flags = [f"--model-path={model.folder}", f"--tool-call-parser={family.tool_parser}", *more_flags]
        if family.reasoning_parser:
            flags.append(f"--reasoning-parser={family.reasoning_parser}")
        self._front_end.stdin.write(json.dumps({"flags": flags, "model_type": family.model_type}).encode() + b"\n")
        server = await _read_line(self._front_end)
        tokenizer = model.folder / "tokenizer.json"
        group = f"g{next(self._group_numbers):04}"
        record = EndpointRecord(
            group=group,
            pool="p",
            node="n",
            generation=1,
            launch=f"{group}-1",
            url=f"http://127.0.0.1:{server['port']}",
            model="tiny",
            revision=family.name,
            tokenizer=str(tokenizer),
            tokenizer_digest=hashlib.sha256(tokenizer.read_bytes()).hexdigest(),
            context_length=CONTEXT,
            vocab_size=model.vocab_size,
            eos_ids=model.end_ids,
            max_running=8,
            max_queued=8,
            engine_version=self.installed["version"],
            reasoning_parser=family.reasoning_parser,
            tool_call_parser=family.tool_parser,
            capabilities=list(capabilities),
            routes=list(routes),
            http_options=read_http_options(flags),
        )
        engine = Engine(model, server["pid"], record, self.stage.http)
        self._engines.append(engine)
        await engine.dictate(family.end)  # returns once the server is up
        await self.stage.publish(engine)
        return engine

    async def kill(self, engine: Engine) -> None:
        self._engines.remove(engine)
        os.kill(engine.pid, signal.SIGKILL)
        await self.stage.kill(engine)

    async def clear(self) -> None:
        for engine in list(self._engines):
            await self.kill(engine)
        await self.stage.clear()

    async def send(
        self, chat: Json, api: type[Reply] = Chat, *, stream: bool = True, url: str = "", headers: Json | None = None
    ) -> Reply:
        """Send a request, by default to the gateway, and return its unread reply."""
        address = (url or self.stage.cluster.url) + api.path
        body = api.translate(chat) | {"stream": stream}
        reply = api()
        reply.attach(await self.stage.http.post(address, json=body, headers=headers, timeout=REPLY_TIMEOUT))
        return reply

    async def ask(self, chat: Json, api: type[Reply] = Chat, **options: Any) -> Reply:
        reply = await self.send(chat, api, **options)
        return await reply.read_to_end()

    async def resume(self, reply: Reply) -> None:
        """Close the reply's connection, and continue it at the first gateway."""
        address = f"{self.stage.cluster.url}/v1/streams/{reply.response.headers['x-infctl-request-id']}"
        reply.response.close()
        reply.attach(
            await self.stage.http.get(address, headers={"last-event-id": reply.event_id}, timeout=REPLY_TIMEOUT)
        )

    async def ask_sglang(self, engine: Engine, case: Case) -> Reference:
        """Dictate the case, and put it to SGLang's own route. The engine goes on giving that output."""
        family = engine.model.family
        case = case.adapt(family)
        request = case.request(family)
        output = case.output(family)
        if case.limit_after:
            request["max_tokens"] = engine.model.position_after(case.limit_after, output)
        await engine.dictate(output)
        whole = await self.ask(request, stream=False, url=engine.record.url)
        requests = await engine.requests()
        assert requests, f"SGLang refuses the case {case.name!r}: {whole.error}"
        if case.calls and requests[0].get("json_schema"):  # this grammar rules out the model's own syntax
            is_list = json.loads(requests[0]["json_schema"])["type"] == "array"
            output = case.output(replace(family, calls=JSON_LIST if is_list else BARE_ARGUMENTS, call_end=family.end))
            await engine.dictate(output)
            whole = await self.ask(request, stream=False, url=engine.record.url)
        streamed = await self.ask(request, url=engine.record.url)
        return Reference(family, case, request, output, requests[0], streamed, whole)


async def _read_line(front_end: asyncio.subprocess.Process) -> Json:
    line = await asyncio.wait_for(front_end.stdout.readline(), 200)
    assert line, "SGLang's HTTP layer has exited: see front_end.log"
    return json.loads(line)


@contextlib.asynccontextmanager
async def running_rig(folder: Path) -> AsyncIterator[Rig]:
    model = Model(folder / "preloaded", QWEN_3)
    env = os.environ | fast_start(fork=False) | {"HF_HUB_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"}
    with (folder / "front_end.log").open("wb") as log:
        front_end = await asyncio.create_subprocess_exec(
            SGLANG_PYTHON,
            "-P",
            Path(__file__).with_name("front_end.py"),
            f"--model-path={model.folder}",
            env=provide(folder / "plugin", env),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=log,
            start_new_session=True,
        )
    try:
        async with staged(folder) as stage:
            yield Rig(stage, front_end, await _read_line(front_end))
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(front_end.pid, signal.SIGKILL)
        await front_end.communicate(b"")

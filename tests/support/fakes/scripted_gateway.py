"""A fake gateway that serves a predefined stream, and cuts or rejects it where the test says."""

import asyncio
import json
import struct
import zlib
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

STREAM = "r" + "a" * 26
SURFACES = ("completion", "chat", "generate")


def word(token: int) -> str:
    return f" w{token}é"


@dataclass
class StreamScript:
    """Answers of one request; `groups` says how many tokens each frame carries, again and again."""

    surface: str
    answers: Sequence[Sequence[int]]

    def text(self, index: int = 0) -> str:
        return "".join(word(token) for token in self.answers[index])

    def frames(self, after: str = "", groups: Sequence[int] = (1,), created: int = 1) -> list[bytes]:
        """What a gateway sends to a reader that has seen everything through the mark `after`."""
        positions = (
            [int(position) for position in after.partition("-")[0].split(".")] if after else [0] * len(self.answers)
        )
        out = []
        if self.surface == "chat":
            out += [self._frame(i, created, {"role": "assistant", "content": ""}) for i in range(len(self.answers))]
        turn = 0
        while any(at < len(ids) for at, ids in zip(positions, self.answers, strict=True)):
            index = turn % len(self.answers)
            size = groups[turn % len(groups)]
            ids = self.answers[index]
            turn += 1
            if positions[index] < len(ids):
                new = ids[positions[index] : positions[index] + size]
                positions[index] += len(new)
                out.append(self._tokens(index, created, new, positions))
        out += [self._finish(i, created) for i in range(len(self.answers))]
        if self.surface != "generate":
            usage = {"prompt_tokens": 3, "completion_tokens": sum(map(len, self.answers))}
            out.append(b"data: " + json.dumps({"choices": [], "usage": usage, "created": created}).encode() + b"\n\n")
        return [*out, b"data: [DONE]\n\n"]

    def mark(self, positions: Sequence[int]) -> str:
        crcs = [zlib.crc32(struct.pack(f"<{at}I", *ids[:at])) for at, ids in zip(positions, self.answers, strict=True)]
        crc = crcs[0] if len(crcs) == 1 else zlib.crc32(struct.pack(f"<{len(crcs)}I", *crcs))
        return f"{'.'.join(map(str, positions))}-{crc:08x}"

    def _tokens(self, index: int, created: int, new: Sequence[int], positions: Sequence[int]) -> bytes:
        body = self._frame(index, created, "".join(map(word, new)), new, positions[index])
        return b": ping\n" + body[:-1] + f": infctl note\nid: {self.mark(positions)}\n\n".encode()

    def _finish(self, index: int, created: int) -> bytes:
        return self._frame(index, created, "", (), len(self.answers[index]), "length")

    def _frame(
        self,
        index: int,
        created: int,
        output: object,
        new: Sequence[int] = (),
        through: int = 0,
        finish: str | None = None,
    ) -> bytes:
        if self.surface == "generate":
            ids = self.answers[index][:through]
            meta = {"id": STREAM, "finish_reason": {"type": finish} if finish else None}
            body: dict[str, object] = {"text": "".join(map(word, ids)), "output_ids": ids, "meta_info": meta}
            body |= {"index": index} if len(self.answers) > 1 else {}
        else:
            content = {"delta": output if isinstance(output, dict) else {"content": output} if output else {}}
            payload = {"text": output} if self.surface == "completion" else content
            choice = {"index": index, **payload, "finish_reason": finish, **({"token_ids": list(new)} if new else {})}
            body = {"id": f"cmpl-{STREAM}", "created": created, "choices": [choice]}
        return b"data: " + json.dumps(body, ensure_ascii=False).encode() + b"\n\n"


@dataclass
class Answer:
    """What one request gets. `cut`: the connection is reset after so many bytes of the stream; `silent`: nothing comes
    after them; `status` other than 200: `body` and `headers` are the answer."""

    cut: int | None = None
    silent: bool = False
    status: int = 200
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)


def refusal(kind: str, status: int, *, retryable: bool = False, code: str = "", **headers: str) -> Answer:
    error = {"message": f"{kind}, it says", "type": kind, "code": code or kind, "param": None, "retryable": retryable}
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return Answer(status=status, body=json.dumps({"error": error}).encode(), headers=named)


class ScriptedGateway:
    """Answers requests in the order of `script`, then all of them with the whole stream. `requests`: head and body."""

    def __init__(self, stream: StreamScript, script: Sequence[Answer] = ()) -> None:
        self.stream = stream
        self.script = list(script)
        self.requests: list[tuple[str, dict[str, str], bytes]] = []
        self.url = ""
        self._open: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        self._closed = asyncio.Event()

    async def __call__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._open[task] = writer
        try:
            while True:
                line, *fields = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
                headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in fields)}
                body = await reader.readexactly(int(headers.get("content-length", 0)))
                self.requests.append((line.rpartition(" ")[0], headers, body))
                await self._answer(headers, writer, self.script.pop(0) if self.script else Answer())
        except asyncio.IncompleteReadError, ConnectionError:
            pass
        finally:
            writer.close()

    async def _answer(self, headers: dict[str, str], writer: asyncio.StreamWriter, answer: Answer) -> None:
        more = "".join(f"{name}: {value}\r\n" for name, value in answer.headers.items())
        if answer.status != 200 or self.requests[-1][0].startswith("DELETE"):
            head = f"HTTP/1.1 {answer.status} x\r\ncontent-length: {len(answer.body)}\r\n{more}\r\n"
            writer.write(head.encode() + answer.body)
            return
        if answer.cut == 0 and not answer.silent:
            raise ConnectionError  # before any answer
        frames = b"".join(self.stream.frames(headers.get("last-event-id", ""), created=len(self.requests)))
        head = f"HTTP/1.1 200 OK\r\nx-infctl-request-id: {STREAM}\r\nx-infctl-recovery: continuable\r\n{more}"
        writer.write(f"{head}connection: close\r\n\r\n".encode() + frames[: answer.cut])
        await writer.drain()
        if answer.silent:
            await self._closed.wait()
        raise ConnectionError

    async def close(self) -> None:
        self._closed.set()
        for writer in self._open.values():
            writer.transport.abort()
        await asyncio.gather(*self._open)


@asynccontextmanager
async def scripted(stream: StreamScript, *script: Answer) -> AsyncIterator[ScriptedGateway]:
    gateway = ScriptedGateway(stream, script)
    server = await asyncio.start_server(gateway, "127.0.0.1", 0)
    gateway.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield gateway
    finally:
        server.close()
        await gateway.close()

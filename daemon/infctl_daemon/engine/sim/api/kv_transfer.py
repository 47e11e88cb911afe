"""Prefill/decode disaggregation: transfer a request's KV cache between two engines over a socket.

The decode engine asks only once it has memory for the prompt. The prefill engine computes only when asked, and returns
one token after the transfer. A decode engine reports a lost peer only after a delay, and its running requests continue.
A prefill engine holds an unfetched cache until an abort or a timeout.

Drills and tests break a prefill engine's transfers through a file, as `infctl.client.local.paired` describes.
"""

import asyncio
import contextlib
import os
import struct
import zlib
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

from infctl_daemon.engine.sim.api.engine import Engine, Live
from infctl_daemon.engine.sim.api.stream import Whole
from infctl_daemon.engine.sim.api.validation import FAKE_HOST
from infctl_daemon.engine.sim.argv import Options
from infctl_daemon.engine.sim.ranks.request import by_length

"""SGLang's name for nobody: a half that is given it transfers nothing, and a decode engine says what it will."""

_ROOM = struct.Struct("!Q")
_DIGEST = struct.Struct("!I")
_ACK = b"k"
_JUNK = 0xBAD
_POLL_SECONDS = 0.02


def _timeout(stage: str) -> asyncio.Timeout:
    return asyncio.timeout(float(os.environ.get(f"SGLANG_DISAGGREGATION_{stage}_TIMEOUT") or 300))


class Bootstrap:
    """Of both halves of one request, at the prefill engine: whoever comes first waits."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self.decode_writer: asyncio.Future[asyncio.StreamWriter] = loop.create_future()
        self.acknowledged: asyncio.Future[None] = loop.create_future()


class KvTransfer:
    """What the HTTP process of a prefill or decode engine does before, or after, the scheduler has a request."""

    def __init__(self, options: Options, engine: Engine) -> None:
        self._options = options
        self._engine = engine
        self._rooms: WeakValueDictionary[int, Bootstrap] = WeakValueDictionary()
        self._transfers: dict[str, tuple[asyncio.Task[str], Live]] = {}
        self._placed: dict[str, int] = {}  # tokens of those on their way to the scheduler
        self._unplaced: dict[str, int] = {}
        engine.on_abort = self._abort

    async def listen(self) -> None:
        """The bootstrap port of a prefill engine."""
        if self._options.mode == "prefill":
            await asyncio.start_server(self._serve_decode, self._options.host, self._options.bootstrap_port)

    def queues(self) -> tuple[int, int, int]:
        """Requests that have not reached the scheduler, those that it has done with and nobody has fetched, and prompt
        tokens that there is no memory for.
        """
        lives = [live for _, live in self._transfers.values()]
        unscheduled = sum(not live.dispatched for live in lives)
        unfetched = sum(live.answer.finish is not None for live in lives)
        return unscheduled, unfetched, sum(self._unplaced.values())

    async def run(self, body: dict[str, Any], lives: list[Live]) -> None:
        """Returns when the scheduler has the requests of a call (decode), or their answers are out (prefill)."""
        room = body.get("bootstrap_room")
        host = body.get("bootstrap_host") or FAKE_HOST
        port = body.get("bootstrap_port") or self._options.bootstrap_port
        if not isinstance(room, int):
            for live in lives:
                problem = f"Disaggregated request received without bootstrap room id. req.rid={live.request.rid!r}"
                self._engine.fail(live, f"Invalid request: {problem}", 400)
            return
        await asyncio.gather(*(self._run_request(live, host, port, room + i) for i, live in enumerate(lives)))

    async def _run_request(self, live: Live, host: str, port: int, room: int) -> None:
        rid = live.request.rid
        if self._options.mode == "prefill":
            work = self._run_prefill(live, host, room)
        else:
            work = self._run_decode(live, host, port, room)
        task = asyncio.get_running_loop().create_task(work)
        self._transfers[rid] = task, live
        try:
            await asyncio.wait({task})
        finally:
            del self._transfers[rid]
            self._placed.pop(rid, None)
            self._unplaced.pop(rid, None)
            task.cancel()
        problem = "Aborted by AbortReq." if task.cancelled() else task.result()
        if problem:
            self._engine.fail(live, problem, 500)

    def _abort(self, prefix: str) -> None:
        for rid, (task, _) in self._transfers.items():
            if rid.startswith(prefix):
                task.cancel()

    # -- prefill --------------------------------------------------------------------------------------------

    async def _serve_decode(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """A decode engine wants what was, or will be, computed for a room."""
        with contextlib.suppress(EOFError, OSError):
            (room,) = _ROOM.unpack(await reader.readexactly(_ROOM.size))
            bootstrap = self._rooms.setdefault(room, Bootstrap())
            if not bootstrap.decode_writer.done():
                bootstrap.decode_writer.set_result(writer)
                await reader.readexactly(len(_ACK))
                bootstrap.acknowledged.set_result(None)
        writer.close()

    async def _run_prefill(self, live: Live, host: str, room: int) -> str:
        """What went wrong, or "" when the answer is out."""
        client_sink = live.sink
        prefill_sink = Whole(1)
        live.sink = prefill_sink
        live.request.params.update(
            max_new=min(1, live.request.params["max_new"]), min_new=0, stops=[], ignore_eos=True, every=1
        )
        bootstrap = self._rooms.setdefault(room, Bootstrap())
        try:
            if host != FAKE_HOST:
                async with _timeout("BOOTSTRAP"):
                    partner = await bootstrap.decode_writer
            self._engine.dispatch(live)
            await prefill_sink.done.wait()
            if (live.answer.finish or {}).get("type") != "abort":
                if host != FAKE_HOST:
                    await asyncio.sleep(self._options.transfer_seconds)
                    if not await _send(partner, _DIGEST.pack(_digest(live))):
                        return f"Prefill transfer failed for request rank=0 req.rid={live.request.rid!r}"
                    async with _timeout("WAITING"):
                        await bootstrap.acknowledged
                live.answer.finish = by_length(0)
        except TimeoutError:
            return f"Prefill bootstrap failed for request rank=0 req.rid={live.request.rid!r} req.bootstrap_room={room}"
        finally:
            live.sink = client_sink
        client_sink.feed(live.answer)
        client_sink.flush()
        return ""

    # -- decode ---------------------------------------------------------------------------------------------

    async def _run_decode(self, live: Live, host: str, port: int, room: int) -> str:
        """What went wrong, or "" when the scheduler has the request."""
        await self._reserve_memory(live)
        if host == FAKE_HOST:
            live.request.params["salt"] ^= _JUNK
        elif problem := await self._transfer(live, host, port, room):
            return f"Decode transfer failed for request rank=0 req.rid={live.request.rid!r}: {problem}"
        self._engine.dispatch(live)
        return ""

    async def _reserve_memory(self, live: Live) -> None:
        """Until there is memory for the prompt: SGLang waits for that without a limit."""
        rid = live.request.rid
        size = len(live.request.ids)
        while self._engine.held + sum(self._placed.values()) + size > self._options.max_total_tokens:
            self._unplaced[rid] = size
            await asyncio.sleep(_POLL_SECONDS)
        self._unplaced.pop(rid, None)
        self._placed[rid] = size

    async def _transfer(self, live: Live, host: str, port: int, room: int) -> str:
        writer = None
        try:
            async with _timeout("WAITING"):
                reader, writer = await asyncio.open_connection(host, port)
                writer.write(_ROOM.pack(room))
                (digest,) = _DIGEST.unpack(await reader.readexactly(_DIGEST.size))
            if digest != _digest(live):
                live.request.params["salt"] ^= _JUNK  # SGLang does not check the bytes
            writer.write(_ACK)
            return ""
        except TimeoutError:
            return "no KV cache came in time"
        except EOFError, OSError:
            await asyncio.sleep(self._options.lost_prefill_seconds)
            return f"Lost connection with prefill instance (bootstrap_addr: {host}:{port})"
        finally:
            if writer is not None:
                writer.close()


def _read_fault(*, count: bool = False) -> str:
    """Return the group's current transfer fault, or ""."""
    group = os.environ.get("INFCTL_LAUNCH", "").rpartition("-")[0]
    with contextlib.suppress(KeyError, OSError), Path(os.environ["KV_TRANSFER_FAULTS"], group).open("r+") as file:
        fault = file.read().partition("\n")[0]
        file.write("transfer\n" if count else "")
        return fault
    return ""


async def _send(partner: asyncio.StreamWriter, kv: bytes) -> bool:
    """Send the KV cache in two halves, and return whether both went out."""
    half = len(kv) // 2
    partner.write(kv[:half])
    fault = _read_fault(count=True)
    while fault == "freeze":
        await asyncio.sleep(_POLL_SECONDS)
        fault = _read_fault()
    if fault == "reset":
        partner.close()
        return False
    partner.write(bytes(byte ^ 0xFF for byte in kv[half:]) if fault == "corrupt" else kv[half:])
    return True


def _digest(live: Live) -> int:
    return zlib.crc32(repr((live.request.ids, live.request.params["adapter"])).encode())

"""A client process that runs N streams and records the arrival of every frame.

It reads raw chunked HTTP/1.1 to save CPU, and verifies the position and digest in each event id. It prints `at K` when
every stream has K tokens (see `--at`), and one JSON object at the end.
"""

import argparse
import asyncio
import json
import sys
import time
from typing import Any
from urllib.parse import urlsplit

from infctl.client.token_check import Received
from infctl.sdk.errors import Unreachable
from infctl.sdk.events import Event, Reader


def ask(host: str, body: dict[str, Any], **headers: str) -> bytes:
    """Build a `/v1/completions` request for a single-use connection. Underscores in header names become hyphens."""
    raw = json.dumps(body).encode()
    extra_headers = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in headers.items() if value)
    head = f"POST /v1/completions HTTP/1.1\r\nhost: {host}\r\ncontent-type: application/json\r\n{extra_headers}"
    return f"{head}content-length: {len(raw)}\r\nconnection: close\r\n\r\n".encode() + raw


class StreamClient(Received):
    """One stream: `ids` as received, `times` one for each frame that carried tokens (monotonic seconds)."""

    def __init__(self, request: bytes, notify: Any) -> None:
        super().__init__()
        self.request = request
        self.notify = notify
        self.id = ""
        self.times: list[float] = []
        self.counts: list[int] = []
        self.finish = ""
        self.done = False

    async def run(self, host: str, port: int) -> None:
        reader, writer = await asyncio.open_connection(host, port, limit=2**22)
        try:
            writer.write(self.request)
            head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").lower()
            if " 200 " not in head.partition("\r\n")[0]:
                self.faults.append(head.partition("\r\n")[0])
                return
            self.id = head.partition("x-infctl-request-id: ")[2].partition("\r\n")[0]
            events = Reader()
            while True:
                size = int(await reader.readline(), 16)
                chunk = await reader.readexactly(size + 2)
                if not size:
                    return
                now = time.monotonic()
                for event in events.feed(chunk[:-2]):
                    self.on_event(event, now)
        except (asyncio.IncompleteReadError, ConnectionError, ValueError, Unreachable) as error:
            self.faults.append(f"cut: {error}")
        finally:
            writer.close()

    def on_event(self, event: Event, now: float) -> None:
        if event.body is None:
            self.done = True
        elif "error" in event.body:
            self.faults.append(event.body["error"]["message"])
        else:
            for choice in event.body["choices"]:
                self.finish = choice["finish_reason"] or self.finish
                if new_ids := choice.get("token_ids"):
                    self.frame(new_ids, event.mark)
                    self.times.append(now)
                    self.counts.append(len(new_ids))
                    if self.position != len(self.ids):
                        self.faults.append(f"position {self.position} with {len(self.ids)} ids")
        self.notify()


async def run(args: argparse.Namespace) -> dict[str, Any]:
    url = urlsplit(args.url)
    clients: list[StreamClient] = []
    reported = 0

    def notify() -> None:
        nonlocal reported
        if reported < len(args.at) and min(len(client.ids) for client in clients) >= args.at[reported]:
            sys.stdout.write(f"at {args.at[reported]}\n")
            sys.stdout.flush()
            reported += 1

    for number in range(args.streams):
        body = {
            "model": args.model,
            "prompt": f"{args.prompt} {number}",
            "max_tokens": args.tokens,
            "temperature": 0,
            "ignore_eos": True,
            "stream": True,
            "return_token_ids": True,
        }
        raw = ask(url.netloc, body, x_infctl_group=args.group, x_infctl_stream_ids="on")
        clients.append(StreamClient(raw, notify))
    async with asyncio.timeout(args.timeout):
        await asyncio.gather(*(client.run(url.hostname or "127.0.0.1", url.port or 80) for client in clients))
    return {
        "streams": [
            {
                "id": client.id,
                "ids": client.ids,
                "times": client.times,
                "counts": client.counts,
                "faults": client.faults,
                "finish": client.finish,
                "done": client.done,
            }
            for client in clients
        ],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--url", required=True)
    parser.add_argument("--model", required=True)
    parser.add_argument("--prompt", default="The worker streams its answer to client")
    parser.add_argument("--tokens", type=int, default=100)
    parser.add_argument("--streams", type=int, default=100)
    parser.add_argument("--group", default="")
    parser.add_argument("--at", type=int, nargs="*", default=[])
    parser.add_argument("--timeout", type=float, default=120.0)
    args = parser.parse_args()
    result = asyncio.run(run(args))
    sys.stdout.write(json.dumps(result) + "\n")


if __name__ == "__main__":
    main()

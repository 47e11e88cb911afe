"""Publishes KV events in SGLang's format, with one token a page. The page hashes are the simulator's own."""

import json
import time
from collections.abc import Sequence
from itertools import count
from typing import Any

import msgspec

DEVICE = "GPU"
HOST = "CPU_PINNED"


def _signed(keys: Sequence[int]) -> list[int]:
    return [key - (1 << 63) for key in keys]


class KvEvents:
    """Collects the events of one step. `config` is the value of `--kv-events-config`; there is no replay socket."""

    def __init__(self, config: str | None, dp_rank: int = 0) -> None:
        self._events: list[dict[str, Any]] = []
        self._sequence = count()
        self._socket: Any = None
        settings = json.loads(config or "{}")
        self._topic = settings.get("topic", "").encode()
        if settings.get("publisher") == "zmq":
            import zmq

            endpoint = settings.get("endpoint", "tcp://*:5557")
            bind = settings.get("bind")
            if dp_rank and endpoint.startswith("tcp://"):
                address, _, port = endpoint.rpartition(":")
                endpoint = f"{address}:{int(port) + dp_rank}"
            elif dp_rank:
                endpoint += f"_dp{dp_rank}"
            if bind is None:
                bind = any(mark in endpoint for mark in ("*", "::", "0.0.0.0", "ipc://"))
            self._socket = zmq.Context.instance().socket(zmq.PUB)
            self._socket.hwm = settings.get("hwm", 100_000)
            self._socket.linger = 0
            (self._socket.bind if bind else self._socket.connect)(endpoint)
        self.cleared()

    def stored(
        self,
        medium: str,
        keys: Sequence[int],
        parent: int | None,
        ids: Sequence[int],
        adapter: str | None,
        salt: str | None,
    ) -> None:
        if self._socket is not None:
            optional = {name: value for name, value in (("cache_salt", salt), ("lora_name", adapter)) if value}
            self._events.append(
                {
                    "type": "BlockStored",
                    "block_hashes": _signed(keys),
                    "parent_block_hash": None if parent is None else _signed([parent])[0],
                    "token_ids": ids,
                    "block_size": 1,
                    "lora_id": None,
                    "medium": medium,
                    **optional,
                }
            )

    def removed(self, medium: str, keys: Sequence[int]) -> None:
        if self._socket is not None:
            self._events.append({"type": "BlockRemoved", "block_hashes": _signed(keys), "medium": medium})

    def cleared(self) -> None:
        if self._socket is not None:
            self._events.append({"type": "AllBlocksCleared"})

    def publish(self) -> None:
        if self._events:
            payload = msgspec.msgpack.encode([time.time(), self._events, 0])
            self._socket.send_multipart((self._topic, next(self._sequence).to_bytes(8, "big"), payload))
            self._events = []

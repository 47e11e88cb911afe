"""The bytes and log probabilities that an engine sends, and a listener that collects its frames."""

import asyncio

HEAD = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"


class Listener:
    def __init__(self):
        self.ids: list[int] = []
        self.ended = asyncio.get_running_loop().create_future()

    def on_frame(self, frame):
        self.ids += frame.ids

    def on_drained(self, fast_paths, fd): ...

    def on_end(self, end):
        self.ended.set_result(end)


def frame(count, blank=b"\n\n"):
    ids = b",".join(b"%d" % n for n in range(1, count + 1))
    return b'data: {"text":"t","output_ids":[' + ids + b'],"meta_info":{"id":"r","finish_reason":null}}' + blank


def chunk(body: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(body), body)


def meta(*entries, top=True, **fields):
    meta_info = {
        "output_token_logprobs": [[v, t, None] for v, t in entries],
        "output_token_logprobs_length": len(entries),
    }
    if top:
        meta_info["output_top_logprobs"] = [[[v, t, None]] for v, t in entries]
    return {**meta_info, **fields}


def commit_frame(logprobs, meta_info, start, ids, skip=0):
    logprobs.on_meta(meta_info, start, ids)
    logprobs.commit(skip, len(ids) - skip)
    logprobs.offsets += [0] * (len(ids) - skip)

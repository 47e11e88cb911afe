"""An attempt of an embedding or rerank request. The engine's whole response is its only frame."""

from __future__ import annotations

import msgspec

from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.upstream.connection import EngineConnection
from infctl_daemon.gateway.upstream.frames import Frame, FrameMeta, FrameReader

MAX_RESPONSE_BYTES = 512 << 20  # 2,048 vectors of 4,096 numbers take about 170 MiB


class _Usage(msgspec.Struct):
    prompt_tokens: int = 0


class _Embeddings(msgspec.Struct):
    usage: _Usage


class _Score(msgspec.Struct):
    meta_info: _Usage | None = None


_decode_response = msgspec.json.Decoder(_Embeddings | list[_Score]).decode


class EmbeddingReader(FrameReader):
    """Reads only the token count, and skips the vectors."""

    __slots__ = ()

    def _decode(self, data: bytes) -> Frame:
        response = _decode_response(data)
        if isinstance(response, list):
            tokens = sum(score.meta_info.prompt_tokens for score in response if score.meta_info)
        else:
            tokens = response.usage.prompt_tokens
        self.last_meta = {"response": data}
        return Frame(0, [], FrameMeta(prompt_tokens=tokens))


class _WholeBodyConnection(EngineConnection):
    def on_body(self, data: bytes) -> None:
        if self._status != 200:
            super().on_body(data)
            return
        self._buffer += data
        if len(self._buffer) > MAX_RESPONSE_BYTES:
            self._buffer.clear()
            self._status = 400  # another worker would send as much
            self._end(True, f"the response is larger than {MAX_RESPONSE_BYTES >> 20} MiB; send fewer inputs")

    def on_message_complete(self) -> None:
        if self._status == 200:
            body = bytes(self._buffer)
            self._buffer.clear()
            self._handle_frame(body)
        super().on_message_complete()


class EmbeddingAttempt(Attempt):
    __slots__ = ()
    connection_type = _WholeBodyConnection

    def on_frame(self, frame: Frame) -> None:
        if self._closed:
            return
        self.last_seen.frame(self.launch)
        job = self.stream.job
        job.response = self.upstream.frames.last_meta.pop("response")
        if frame.meta is not None and (tokens := frame.meta.prompt_tokens):
            # with `top_n`, the engine reports only the documents that it returns
            job.image_tokens = max(tokens, job.image_tokens) if "top_n" in job.request.extra else tokens
        self.events.first_token(self.stream)
        self._finish({"type": "stop"})

"""An attempt of a relayed request.

The gateway sees no token ids, so it commits a placeholder for each output token once the client may have its bytes.
Usage, deadlines and stall detection then work as for any stream, and nothing is retried after the first byte.
"""

from infctl.domain.model import Contract
from infctl.domain.request import events as ev
from infctl.domain.request.events import Break
from infctl_daemon.gateway.request.relayed import RELAY, RelayedResponse
from infctl_daemon.gateway.streams.attempt import Attempt
from infctl_daemon.gateway.upstream.frames import Frame
from infctl_daemon.gateway.upstream.relay import MAX_RESPONSE_BYTES, TOO_LARGE, RelayConnection, ResponsePart
from infctl_engine.relay_protocol import RelayFrame


class RelayAttempt(Attempt):
    connection_type = RelayConnection
    _response: RelayedResponse | None = None  # the job gets it when its client may see it

    def on_frame(self, frame: Frame) -> None:
        if self._closed:
            return
        assert isinstance(frame, ResponsePart)
        part = frame.part
        self.last_seen.frame(self.launch)
        if part.status in (429, 503):
            self._fail(Break.OVERLOADED, "the engine's queue is full")
            return
        if self._response is None and part.status:
            self._response = RelayedResponse(part.status, part.content_type, part.is_streamed, bytearray())
        response = self._response
        if response is None:
            self.events.first_token(self.stream)  # it has left the engine's queue
        elif part.status not in (0, response.status):
            self.stream.feed(ev.GatewayFailed(f"the engine broke off its answer with status {part.status}"))
        elif len(response.body) + len(part.body) > MAX_RESPONSE_BYTES:
            self._refuse(TOO_LARGE)
        else:
            response.body += part.body
            if response.is_streamed or part.is_last:
                self._deliver(response, part)

    def _deliver(self, response: RelayedResponse, part: RelayFrame) -> None:
        stream = self.stream
        if response.is_streamed and stream.job.response is None:
            stream.contract = Contract.NONE
            stream.feed(ev.OutputSeen())
        stream.job.response = response
        # An error is not held against the worker, or any client could take it out of routing.
        if response.status >= 500:
            stream.feed(ev.GatewayFailed(f"the engine answered {response.status}"))
            return
        if response.status >= 400:
            self._refuse(f"the engine answered {response.status}")
            return
        self._count_prompt(part)
        self._commit(max(part.output_tokens, int(response.is_streamed)))
        for subscriber in stream.subscribers:
            subscriber.on_bytes()
        if part.is_last and not self._closed:
            self.events.first_token(stream)
            self._finish({"type": "stop"})

    def _count_prompt(self, part: RelayFrame) -> None:
        job = self.stream.job
        job.cached = part.cached_tokens
        if job.sampling.task == RELAY or (part.prompt_tokens and not job.request.relayed.fields.get("top_n")):
            job.image_tokens = part.prompt_tokens
        else:  # with `top_n`, the engine reports only the documents that it returns
            job.image_tokens = max(part.prompt_tokens, job.image_tokens)

    def _commit(self, output_tokens: int) -> None:
        frames = self.upstream.frames
        start = frames.count
        if (count := output_tokens - start) > 0:
            frames.count = output_tokens
            self.stream.feed(ev.TokensArrived(self.epoch, self.launch, start, count), [0] * count)
            self.stream.last_token_at = self.stream.context.now()

    def _refuse(self, why: str) -> None:
        self.stream.feed(ev.AttemptBroken(self.epoch, self.launch, Break.ERROR_FRAME, why))

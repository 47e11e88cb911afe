"""What clients of non-resumable streams see when a gateway shuts down."""

from typing import Any

import pytest
from aiohttp.test_utils import make_mocked_request

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.delivery.respond import Responder
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.upstream.poller import Poller
from tests.support.clusters.in_process import in_process
from tests.unit.gateway.fake_streams import Reader, context, feed_tokens, stream_of


async def test_shutdown_gives_a_retryable_error() -> None:
    stream = stream_of()
    reader = Reader("completion")
    stream.subscribe(reader.part)
    feed_tokens(stream, [5])

    async with in_process() as gateway:
        gateway.registry.add(stream)
        await gateway.stop(0.01)
    assert reader.answer.error is not None and reader.answer.error[0] is ErrorType.UNAVAILABLE


async def test_hand_over_before_headers_returns_moved() -> None:
    stream = stream_of()
    reader = Reader("completion")
    stream.subscribe(reader.part)
    stream.hand_over()
    call: Any = None
    with pytest.raises(ClientError) as caught:
        await Responder(context(), None, Poller(), None, 15.0)._stream_response(
            make_mocked_request("POST", "/v1/completions"), call, reader.answer, {}
        )
    assert (caught.value.error, caught.value.code) == (ErrorType.UNAVAILABLE, "moved")

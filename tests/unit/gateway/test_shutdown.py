"""What clients of non-resumable streams see when a gateway shuts down."""

from __future__ import annotations

from typing import Any

import pytest
from aiohttp.test_utils import make_mocked_request

from infctl.domain.request.events import ErrorType
from infctl_daemon.gateway.delivery.respond import Responder
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.upstream.poller import Poller
from tests.support.clusters.in_process import in_process
from tests.unit.gateway.delivery.test_readers import Reader, context, say, stream_of


async def test_an_answer_that_only_this_gateway_could_give_ends_with_an_error_that_says_try_again() -> None:
    stream = stream_of()
    reader = Reader("completion")
    stream.show(reader.part)
    say(stream, [5])

    async with in_process() as gateway:
        gateway.registry.add(stream)
        await gateway.stop(0.01)
    assert reader.answer.error is not None and reader.answer.error[0] is ErrorType.UNAVAILABLE


async def test_who_has_no_answer_yet_is_told_that_another_gateway_goes_on_with_it() -> None:
    stream = stream_of()
    reader = Reader("completion")
    stream.show(reader.part)
    stream.hand_over()
    call: Any = None
    with pytest.raises(ClientError) as caught:
        await Responder(context(), None, Poller(), None, 15.0)._stream_response(
            make_mocked_request("POST", "/v1/completions"), call, reader.answer, {}
        )
    assert (caught.value.error, caught.value.code) == (ErrorType.UNAVAILABLE, "moved")

"""The SDK delivers the same chunks from a gateway's cumulative and incremental `/generate` frames."""

import json

import pytest
from msgspec.structs import replace

from infctl.sdk import Unreachable
from infctl.sdk.events import Event
from infctl.sdk.progress import Progress
from infctl_daemon.gateway.protocols.generate.response import GenerateResponseEncoder
from infctl_daemon.gateway.tokenizer.checksum import crc_of
from tests.unit.gateway.fake_streams import BATCH, stream_of

PIECES = [([1], "a"), ([2, 3], "bc"), ([4], "d")]


def event_of(frame, mark=""):
    return Event(body=json.loads(frame.removeprefix(b"data: ")), mark=mark)


def events(*, incremental):
    response = GenerateResponseEncoder(replace(BATCH, incremental=incremental), "rev")
    encoder = response.choice_encoder(0, "r1", stream_of().job)
    all_ids = []
    for ids, text in PIECES:
        all_ids += ids
        yield event_of(encoder.tokens(ids, text, b"\n", ""), f"{len(all_ids)}-{crc_of(all_ids):08x}")
    yield event_of(encoder.finish("length", None, "!"))


@pytest.mark.parametrize("incremental", [False, True])
def test_each_piece_is_delivered_once(incremental):
    progress = Progress()
    for event, piece in zip(events(incremental=incremental), [*PIECES, ([], "!")], strict=True):
        chunk = progress.take(event)
        assert (chunk.token_ids, chunk.text) == piece
        assert progress.take(event) is None


def test_a_lost_incremental_frame_is_noticed():
    first, _, third, _ = events(incremental=True)
    progress = Progress()
    progress.take(first)
    with pytest.raises(Unreachable, match="expected tokens 1 to 4"):
        progress.take(third)

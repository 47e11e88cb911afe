"""Reads a stream's JSON frames with the parser of the SDK, the demo and the drills.

Tests of the wire format itself (event ids, comments, `[DONE]`) read the lines, so that they do not depend on it.
"""

from infctl.sdk.events import Reader


def parse_frames(text):
    return list(iter_frames([text.encode()]))


def iter_frames(chunks):
    reader = Reader()
    for chunk in chunks:
        yield from (event.body for event in reader.feed(chunk) if event.body is not None)


async def aiter_frames(chunks):
    reader = Reader()
    async for chunk in chunks:
        for event in reader.feed(chunk):
            if event.body is not None:
                yield event.body

"""Where `missing` says that a request ends, the HTTP parser stands between two of them."""

import asyncio
from contextlib import closing

from aiohttp.base_protocol import BaseProtocol
from aiohttp.http import HttpProcessingError, HttpRequestParser
from hypothesis import given, settings
from hypothesis import strategies as st

from infctl_daemon.gateway.framing import missing

NEXT = b"GET /next HTTP/1.1\r\nhost: h\r\n\r\n"
FIRST_LINES = [b"POST /generate HTTP/1.1", b"GET / HTTP/1.0", b"CONNECT h:1 HTTP/1.1", b"\r\nGET / HTTP/1.1"]
HEADERS = [
    b"content-length: 3", b"Content-Length: 0", b"Content-Length:3", b"content-length: 03", b"content-length:  3",
    b"content-length: 3 ", b"x-content-length: 3", b"x: content-length: 3", b"x: y\ncontent-length: 3", b" folded",
    b"Transfer-Encoding: chunked", b"connection: upgrade\r\nUpgrade: websocket", b"expect: 100-continue", b"x: y",
]  # fmt: skip
REQUESTS = st.builds(
    lambda line, headers, body: b"\r\n".join([line, b"host: h", *headers, b"", body]),
    st.sampled_from(FIRST_LINES),
    st.lists(st.sampled_from(HEADERS), max_size=2),
    st.sampled_from([b"", b"abc", b"ab", b"abcd", b"0\r\n\r\n"]),
)


class Protocol(BaseProtocol):
    def resume_reading(self, *_, **__): ...


@settings(max_examples=1500, deadline=None)
@given(st.lists(st.tuples(REQUESTS, st.integers(0, 90)), min_size=1, max_size=2))
def test_where_nothing_is_missing_the_next_byte_begins_a_request(requests):
    pieces = [piece for data, cut in requests for piece in (data[:cut], data[cut:])]
    with closing(asyncio.new_event_loop()) as loop:
        lacks = 0
        for count, piece in enumerate(pieces, 1):
            if (lacks := missing(lacks, piece)) == 0:
                parser = HttpRequestParser(Protocol(loop), loop, 1 << 16)
                try:
                    before, *_ = parser.feed_data(b"".join(pieces[:count]))
                except HttpProcessingError:
                    return  # the connection ends
                if not any(message.should_close for message, _ in before):
                    assert [message.path for message, _ in parser.feed_data(NEXT)[0]] == ["/next"]


def test_the_preface_of_http_2_is_no_request():
    assert missing(0, b"PRI * HTTP/2.0\r\n\r\n") < 0


def test_a_plain_request_is_followed_through_its_pieces():
    head = b"POST / HTTP/1.1\r\nContent-Length: 5\r\n\r\n"
    assert [missing(0, head), missing(5, b"ab"), missing(3, b""), missing(3, b"cde"), missing(0, NEXT)] == [
        5,
        3,
        3,
        0,
        0,
    ]

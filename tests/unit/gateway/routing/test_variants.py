"""The tokens of a stored stream are decoded with the tokenizer that it began with."""

from types import SimpleNamespace

import pytest

from infctl.domain.request.events import ErrorType
from infctl.store.records.cluster import EndpointRecord, Secret, StreamRecord
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.routing.table import RoutingTable
from infctl_daemon.gateway.routing.variants import Variants

STREAM = StreamRecord(
    stream="r1", owner="gw", term=1, attempt=1, state="COMPLETED", model="m", revision="r-old", tokenizer_digest="old"
)


def variants(**tokenizers):
    """Return the variants of a pool whose only group has the tokenizer `new`."""
    table = RoutingTable(SimpleNamespace(get=tokenizers.get, count=len(tokenizers)))
    table.put_secret("a", Secret(launch="a-1", api_key="k"))
    endpoint = EndpointRecord(
        group="a", pool="p", node="n", generation=1, launch="a-1", url="http://127.0.0.1:1", model="m",
        revision="r-new", tokenizer="/new", tokenizer_digest="new", context_length=64, vocab_size=64, max_running=1,
        max_queued=1,
    )  # fmt: skip
    table.put_endpoint(endpoint)
    return Variants(table)


def test_finished_stream_keeps_its_tokenizer():
    assert variants(new="new one", old="old one").of_stream(STREAM, ended=True).tokenizer == "old one"


@pytest.mark.parametrize(("loaded", "ended"), [({}, True), ({"old": "old one"}, False)])
def test_another_tokenizer_or_revision_never_stands_in(loaded, ended):
    with pytest.raises(ClientError) as refused:
        variants(new="new one", **loaded).of_stream(STREAM, ended=ended)
    assert refused.value.error is ErrorType.UNAVAILABLE

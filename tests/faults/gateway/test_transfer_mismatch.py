"""A worker of a pair that reports another request, revision or prompt than the gateway sent."""

import pytest

from tests.support.clients.stream_client import body, watch
from tests.support.fakes.scripted_engines import WORD
from tests.support.monitoring.scrape import scrape

pytestmark = [pytest.mark.faults, pytest.mark.asyncio(loop_scope="module")]


async def mismatches(stage):
    return (await scrape(stage.cluster.admin))["infctl_gateway_kv_transfers_total", "mismatched"]


@pytest.mark.parametrize("changed", [{"id": "another"}, {"weight_version": "other"}, {"prompt_tokens": 999}], ids=str)
@pytest.mark.parametrize("role", ["prefill", "decode"])
async def test_mismatched_transfer_moves_to_another_pair(stage, role, changed):
    before = await mismatches(stage)
    first = {half: await stage.add(role=half) for half in ("prefill", "decode")}
    second = [await stage.add(role=half) for half in first]
    await stage.paired(4)
    first[role].meta = changed
    first["decode" if role == "prefill" else "prefill"].hold()  # so that the wrong report comes first
    seen = await watch(stage.cluster.url, body(tokens=5))
    assert (seen.text, seen.error) == (WORD * 5, None)
    (old,), (new,), (same,) = (
        [sent["bootstrap_room"] for sent in engine.generated] for engine in (first[role], *second)
    )
    assert old != new == same
    assert await mismatches(stage) == before + 1

"""The cache never changes what a scan finds."""

import asyncio

import pytest

from infctl.domain.routing.cache.prefix import block_hashes
from infctl_daemon.gateway.errors import ClientError
from infctl_daemon.gateway.request import prompt_scan
from infctl_daemon.gateway.request.generation import GenerationRequest
from infctl_daemon.gateway.request.prompt_scan import SLICE_TOKENS, scan
from infctl_daemon.gateway.request.validation import validate
from infctl_daemon.gateway.scheduler.prepare import _pack_in_steps
from infctl_engine.protocol import pack_ids

A = [9] * SLICE_TOKENS
B = [7] * SLICE_TOKENS


def test_prompts_that_share_slices(monkeypatch):
    monkeypatch.setattr(prompt_scan, "MAX_SLICES", 4)
    prompt_scan._cache.clear()
    for ids in (A, A + B, B + A, A + B + A[:100], [*A[1:], 11, *B], A + A + A):
        assert scan(pack_ids(ids)) == (max(ids), block_hashes(ids))
    assert len(prompt_scan._cache) == 4


@pytest.mark.parametrize("token", [-1, 10, 2**32, 2**70])
def test_an_id_outside_the_vocabulary_is_refused_every_time(token):
    ids = [*A, token, *B]
    for _ in range(2):
        with pytest.raises(ClientError, match=f"token id {token} is outside"):
            validate(GenerationRequest("m", ids, {}, 1), ids, context_length=9000, vocab_size=10, deterministic=False)


async def test_a_very_long_prompt_is_packed_in_steps():
    ids = list(range(450_000))
    packing = asyncio.create_task(_pack_in_steps(ids))
    await asyncio.sleep(0)
    assert not packing.done()
    assert list(await packing) == ids

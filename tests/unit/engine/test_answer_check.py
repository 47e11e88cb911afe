"""Which differences from the known answer count as rounding."""

import math
from random import Random

import pytest

from infctl.domain.group.near_tie import TOP_TOKENS
from infctl_daemon.engine.answer_check import matches_known, read_top_logprobs

KNOWN = (1,) * 8
TIE = {2: -0.7, 1: -0.8}


async def judge(flips, top_logprobs, *, gives_logprobs=True):
    """Judge an engine that gives the token `flips[position]`, and garbage for the rest of that request."""

    async def generate(prefix):
        ids = list(prefix)
        for position in range(len(prefix), len(KNOWN)):
            ids.append(flips.get(position, 1) if set(ids) <= {1} else 99)
        return tuple(ids[len(prefix) :])

    async def score(prefix):
        if not gives_logprobs:
            return read_top_logprobs({})
        row = [[logprob, token, None] for token, logprob in top_logprobs.items()]
        return read_top_logprobs({"output_top_logprobs": [row]})

    async def sample(prefix, sampling):
        weights = [math.exp(logprob / sampling["temperature"]) for logprob in top_logprobs.values()]
        return Random(f"{prefix} {sampling['sampling_seed']}").choices(list(top_logprobs), weights)[0]

    return await matches_known(await generate(()), KNOWN, generate, score, sample)


@pytest.mark.parametrize(
    ("flips", "top_logprobs", "is_right"),
    [
        pytest.param(dict.fromkeys(range(8), 2), TIE, True, id="ties everywhere"),
        pytest.param({0: 2}, {1: -0.7, 2: -0.7}, True, id="exact tie"),
        pytest.param({0: 2, 5: 3}, TIE, False, id="damage behind a tie"),
        pytest.param({3: 2}, {2: -0.1, 1: -4.0}, False, id="known token unlikely"),
        pytest.param({3: 2}, {1: -0.1, 2: -4.0}, False, id="own token unlikely"),
        pytest.param({3: 2}, {3: -0.1, 1: -4.0, 2: -4.0}, False, id="both unlikely"),
        pytest.param({0: 2}, dict.fromkeys(range(TOP_TOKENS), -10.8), False, id="flat"),
        pytest.param({0: 2}, {1: None, 2: math.nan}, False, id="nan"),
    ],
)
async def test_rounding_or_damage(flips, top_logprobs, is_right):
    assert await judge(flips, top_logprobs) is is_right


@pytest.mark.parametrize(
    ("top_logprobs", "is_right"),
    [
        pytest.param(TIE, True, id="tie"),
        pytest.param({2: -0.2, 1: -1.7}, True, id="at the tolerance"),
        pytest.param(dict.fromkeys(range(TOP_TOKENS), -3.0), True, id="tie of twenty"),
        pytest.param({2: 0.0, 1: -6.0}, False, id="known token unlikely"),
        pytest.param({1: 0.0, 2: -6.0}, False, id="own token unlikely"),
    ],
)
@pytest.mark.parametrize("flips", [3, 8])
async def test_sampling_replaces_missing_logprobs(flips, top_logprobs, is_right):
    assert await judge(dict.fromkeys(range(flips), 2), top_logprobs, gives_logprobs=False) is is_right

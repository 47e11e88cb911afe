"""The lookup of a missing stream is retried only if its id is recent."""

import os

import pytest
from hypothesis import given
from hypothesis import strategies as st

from infctl.domain.ids import made_at, stream_id
from infctl.store.stamp import now_ms
from infctl.store.stream_lookup import read_patiently


@given(st.integers(0, 2**48 - 1), st.binary(min_size=11, max_size=11), st.sampled_from(["", "0a"]))
def test_stream_id_holds_creation_time(moment, entropy, answer):
    assert made_at(stream_id(moment, entropy) + answer) == moment


@pytest.mark.parametrize(("age", "expected"), [(0, "there"), (-1, "there"), (60, None), (-60, None)])
async def test_only_recent_ids_are_retried(age, expected):
    answers = iter([None, None, "there"])

    async def read():
        return next(answers)

    assert await read_patiently(stream_id(int(now_ms()) - age * 1000, os.urandom(11)), read) == expected

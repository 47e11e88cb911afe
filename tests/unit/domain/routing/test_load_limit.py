"""Which crashes count as following load."""

import pytest

from infctl.domain.routing.blame.load_limit import Crash, find_evidence, lower_limit


def make_crashes(loads, is_out_of_memory=False):
    return [Crash("pool", f"a-{number}", load, is_out_of_memory) for number, load in enumerate(loads)]


@pytest.mark.parametrize(
    ("loads", "is_out_of_memory", "sustained", "groups", "follows_load"),
    [
        pytest.param([16, 32, 13], False, 12, 2, True, id="above any sustained load"),
        pytest.param([16, 32], False, 0, 2, False, id="two by chance"),
        pytest.param([700, 700, 700], False, 700, 2, False, id="at a load that engines bear"),
        pytest.param([3, 4, 3], False, 0, 2, False, id="nearly idle"),
        pytest.param([8, 3, 9, 2], False, 5, 3, False, id="only two of four are heavy"),
        pytest.param([8, 6, 9, 8], False, 5, 3, True, id="three heavy ones and a light one"),
        pytest.param([6, 7, 6, 7], False, 5, 3, False, id="four at a light load"),
        pytest.param([6, 5, 6, 5, 5], False, 0, 1, True, id="often at a light load"),
        pytest.param([40, 40, 40], False, 30, 100, False, id="a few in a large pool"),
        pytest.param([64, 64], True, 64, 2, False, id="as often out of memory as a poison request makes them"),
        pytest.param([64, 64, 64], True, 64, 2, True, id="out of memory when full"),
        pytest.param([4, 4, 4], True, 4, 2, True, id="out of memory with a few long contexts"),
        pytest.param([9, 9, 9], True, 64, 2, False, id="out of memory when nearly empty"),
    ],
)
def test_evidence(loads, is_out_of_memory, sustained, groups, follows_load):
    assert bool(find_evidence(make_crashes(loads, is_out_of_memory), sustained, groups)) is follows_load


@pytest.mark.parametrize(("is_out_of_memory", "limit"), [(False, 14), (True, 8)])
def test_crash_lowers_a_limit_that_engines_have_borne_for_a_while(is_out_of_memory, limit):
    (crash,) = find_evidence(make_crashes([16], is_out_of_memory), 16, 2, limit=16)
    assert lower_limit(crash, 16) == limit


@pytest.mark.parametrize(("load", "lowers_limit"), [(2, False), (8, True)])
def test_one_crash_lowers_a_limit_only_when_near_it(load, lowers_limit):
    assert bool(find_evidence(make_crashes([16, 16, 16, load]), 0, 2, limit=8)) is lowers_limit

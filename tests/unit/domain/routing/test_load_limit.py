"""Which crashes count as following load."""

import pytest

from infctl.domain.routing.load_limit import Crash, find_evidence, find_overloads, lower_limit


@pytest.mark.parametrize(
    ("loads", "is_out_of_memory", "sustained", "groups", "follows_load"),
    [
        pytest.param([16, 32, 13], False, 12, 2, True, id="above any sustained load"),
        pytest.param([16, 32], False, 0, 2, False, id="two by chance"),
        pytest.param([700, 700, 700], False, 700, 2, False, id="at a load that engines bear"),
        pytest.param([3, 4, 3], False, 0, 2, False, id="nearly idle"),
        pytest.param([6, 5, 6, 5, 5], False, 0, 1, True, id="often at a light load"),
        pytest.param([40, 40, 40], False, 30, 100, False, id="a few in a large pool"),
        pytest.param([64, 64], True, 64, 2, True, id="out of memory when full"),
        pytest.param([9, 9], True, 64, 2, False, id="out of memory when nearly empty"),
    ],
)
def test_evidence(loads, is_out_of_memory, sustained, groups, follows_load):
    crashes = [Crash(str(number), 0.0, load, is_out_of_memory) for number, load in enumerate(loads)]
    assert bool(find_evidence(crashes, sustained, groups)) is follows_load


@pytest.mark.parametrize(
    ("loads", "has_limit", "overloads"),
    [
        pytest.param([13, 13], False, 0, id="as many as a poison request causes"),
        pytest.param([13, 13, 13], False, 3, id="more"),
        pytest.param([13], True, 1, id="a raise that went too far"),
        pytest.param([12], True, 0, id="at a load that engines bear"),
    ],
)
def test_which_crashes_count_against_no_request(loads, has_limit, overloads):
    crashes = [Crash(str(number), 0.0, load, is_out_of_memory=True) for number, load in enumerate(loads)]
    assert len(find_overloads(crashes, 12, has_limit=has_limit)) == overloads


@pytest.mark.parametrize(("is_out_of_memory", "limit"), [(False, 14), (True, 8)])
def test_crash_lowers_a_limit_that_engines_have_borne_for_a_while(is_out_of_memory, limit):
    (crash,) = find_evidence([Crash("a", 0.0, 16, is_out_of_memory)], 16, 2, limit=16)
    assert lower_limit(crash, 16) == limit


@pytest.mark.parametrize(("load", "lowers_limit"), [(2, False), (8, True)])
def test_one_crash_lowers_a_limit_only_when_near_it(load, lowers_limit):
    crashes = [Crash(str(number), 0.0, 16) for number in range(3)] + [Crash("last", 1.0, load)]
    assert bool(find_evidence(crashes, 0, 2, limit=8)) is lowers_limit

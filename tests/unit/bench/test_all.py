"""The benchmark smoke test fails if a benchmark no longer matches the source, and never because it is slow."""

import pytest

from bench import all as every


def judged(*last: str) -> str:
    told = "\n".join(["Traceback (most recent call last):", '  File "bench/x.py", line 1', *last])
    found = every.judge(1, b"", told.encode())
    assert last[-1] in found["why"]
    return found["state"]


def test_a_bench_that_said_its_figures_is_ok_whatever_they_are():
    assert every.judge(0, b'{"results": {"kill": {"gap_ms": 1e9, "never": 20}}}', b"") == {"state": "ok"}


@pytest.mark.parametrize("last", ["TimeoutError", "AssertionError: not within 30 s: it is ready", "KeyError: 'a'",
                                  "TypeError: unsupported operand type(s) for -: 'NoneType' and 'float'"])  # fmt: skip
def test_what_a_slow_machine_may_do_is_no_failure(last):
    assert judged(last) == "gave up"
    assert not every.failed({"results": {"x": {"state": "gave up"}, "y": {"state": "no time left"}}})


@pytest.mark.parametrize(
    "last", ["ImportError: cannot import name 'x' from 'y'", "  | TypeError: f() got an unexpected"]
)
def test_a_bench_that_does_not_fit_the_code_any_more_fails(last):
    assert judged(last) == "broken"
    assert every.failed({"results": {"x": {"state": "broken"}}})

"""The benchmark smoke test fails if a benchmark no longer matches the source, and never because it is slow."""

import pytest

from bench import all as smoke


def judged(*last: str) -> str:
    stderr = "\n".join(["Traceback (most recent call last):", '  File "bench/x.py", line 1', *last])
    outcome = smoke.judge(1, b"", stderr.encode())
    assert last[-1] in outcome["why"]
    return outcome["state"]


def test_any_figures_are_ok():
    assert smoke.judge(0, b'{"results": {"kill": {"gap_ms": 1e9, "never": 20}}}', b"") == {"state": "ok"}


@pytest.mark.parametrize("last", ["TimeoutError", "AssertionError: not within 30 s: it is ready", "KeyError: 'a'",
                                  "TypeError: unsupported operand type(s) for -: 'NoneType' and 'float'"])  # fmt: skip
def test_timeouts_are_no_failure(last):
    assert judged(last) == "gave up"
    assert not smoke.failed({"results": {"x": {"state": "gave up"}, "y": {"state": "no time left"}}})


@pytest.mark.parametrize(
    "last", ["ImportError: cannot import name 'x' from 'y'", "  | TypeError: f() got an unexpected"]
)
def test_import_and_type_errors_fail(last):
    assert judged(last) == "broken"
    assert smoke.failed({"results": {"x": {"state": "broken"}}})

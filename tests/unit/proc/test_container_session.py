"""The shared container tests, run against the session driver, which works on every host."""

from pathlib import Path

import pytest

from tests.support.processes import container_cases as cases


@pytest.mark.parametrize("case", cases.CASES, ids=lambda case: case.__name__)
async def test_a_session(case: cases.Case, tmp_path: Path) -> None:
    await cases.held(case, "session", tmp_path)

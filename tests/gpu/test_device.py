"""The device check on a real GPU: every open question gets an answer, and the card is as it was before."""

import json

import pytest

from tests.gpu.parts import device_there
from tests.gpu.report import make

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(240)]


@pytest.fixture(autouse=True)
def device() -> None:
    if not device_there():
        pytest.skip("no NVIDIA GPU on this machine")


async def test_every_question_is_answered() -> None:
    report = await make()
    print(json.dumps(report, indent=1))
    assert {name: part["why"] for name, part in report["parts"].items() if not part["ok"]} == {}
    memory = [check for check in report["doctor"]["checks"] if check["check"] == "memory"]
    assert all(check["answer"] != "bad" for check in memory)

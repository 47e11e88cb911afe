"""`infctl serve` on GPU hosts as people have them. NVML is a stub, and a nightly "SGLang" runs the simulator."""

import json

import httpx
import pytest

from tests.support.clients.frames import iter_frames
from tests.support.clusters.serve_on_gpus import VARIABLES, launch_on_gpus
from tests.support.gpu import nvml

pytestmark = [pytest.mark.faults, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    folder = tmp_path_factory.mktemp("home")
    gpus = nvml.Scenario(folder, count=3)
    gpus.gpu(0, total=32 << 30, used=30 << 30, owner=f"4000000 {30 << 30}")
    gpus.gpu(1, total=32 << 30, used=3 << 30, owner=f"4000001 {3 << 30}", ecc_mode=0)
    flags = ("--tp=2", "--standby", "--sim-plugin=forgetful", "--sim-decode-seconds=0.02")
    with launch_on_gpus(folder, gpus, *flags) as home:
        yield home


@pytest.mark.parametrize(
    "note",
    [
        "GPU 1 is shared",
        "cannot watch for memory errors",
        "lower --mem-fraction-static by 0.05",
        "warning: cannot tell the version of SGLang",
        "penalties: not restored",
        "KV events",
    ],
)
def test_it_says_what_is_weaker(home, note):
    assert home.notes.count(note) == 1, home.notes


def test_the_engine_gets_indexes_and_the_spec_uuids(home):
    assert home.launch["env"]["CUDA_VISIBLE_DEVICES"] == "1,2"
    (group,) = json.loads(home.infctl("get", "groups", "-o", "json"))["items"]
    assert [gpu[:4] for gpu in group["spec"]["hosts"][0]["gpus"]] == ["GPU-"] * 2


def test_the_engine_chooses_its_limit(home):
    assert "--max-running-requests" not in home.launch["argv"]
    (endpoint,) = json.loads(home.infctl("get", "endpoints", "-o", "json"))["items"]
    assert endpoint["status"]["maxRunning"] == 2048


def test_the_engine_inherits_everything_and_no_secret_is_stored(home):
    assert VARIABLES.items() <= home.launch["env"].items()
    assert "127.0.0.1" in home.launch["env"]["no_proxy"]
    for file in (home.folder / "state").rglob("*"):
        if file.is_file() and file.suffix in (".log", ".wal", ".json"):
            assert [secret for secret in (b"hf_private", b"me:private") if secret in file.read_bytes()] == [], file


def test_a_stream_survives_a_crash_on_the_shared_gpu(home):
    scheduler = home.scheduler("model-0")
    body = {"text": "The", "sampling_params": {"max_new_tokens": 200, "ignore_eos": True}, "stream": True}
    with httpx.stream("POST", f"{home.url}/generate", json=body, timeout=120, trust_env=False) as response:
        events = iter_frames(response.iter_bytes())
        next(events)
        scheduler.kill()
        *_, last = events
    assert len(last["output_ids"]) == 200

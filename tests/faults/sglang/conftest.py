"""One real model on two replicas of the real SGLang, shared by all tests because a start takes a minute."""

import pytest

from tests.support.clusters.serve import Home, serving
from tests.support.engines.real_engine import REAL_MODEL, fast_python, need_sglang


@pytest.fixture(scope="session")
def smollm_cluster(tmp_path_factory):
    need_sglang()
    home = Home(tmp_path_factory.mktemp("smollm"))
    python = fast_python(home.folder / "sglang", fork=True)
    flags = ("--replicas", "2", "--device", "cpu", "--dtype", "float32", "--warm-up", "--python", str(python))
    flags += ("--max-running-requests", "32")  # so that a small batch exceeds it
    with serving(home, REAL_MODEL, *flags, "--tool-call-parser", "qwen", "--enable-metrics"):
        yield home


@pytest.fixture
def smollm(smollm_cluster):
    """The cluster of `infctl serve`, with its groups `smollm2-0` and `smollm2-1` ready."""
    smollm_cluster.wait_ready()
    return smollm_cluster

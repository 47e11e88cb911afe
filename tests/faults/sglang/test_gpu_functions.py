"""Functions of SGLang that matter on a GPU, called in its interpreter without one."""

import subprocess
from pathlib import Path

import pytest

from infctl_engine import seeds
from tests.support.clusters.serve_on_gpus import launch_on_gpus
from tests.support.engines.real_engine import SGLANG_PYTHON, fast_start, need_sglang_1
from tests.support.gpu import nvml

pytestmark = [pytest.mark.sglang, pytest.mark.timeout(600)]

PEER_ACCESS = """
import pathlib, pickle, subprocess, torch
from unittest import mock
from sglang.srt.distributed.device_communicators.custom_all_reduce_utils import gpu_p2p_access_check

def measure(argv, input, **_):
    pathlib.Path(pickle.loads(input)[2]).write_bytes(pickle.dumps([True] * 64))
    return subprocess.CompletedProcess(argv, 0)

with mock.patch("torch.cuda.device_count", lambda: 8), mock.patch("subprocess.run", measure):
    print(gpu_p2p_access_check(0, 7))
"""
SECOND_DRAW = """
import torch
from types import SimpleNamespace as Fields
from unittest import mock
from sglang.srt.layers import sampler
from sglang.srt.sampling.sampling_params import TOP_K_ALL
from infctl_engine import seeds

rows = torch.empty(2, dtype=torch.int64, device="meta")  # reading a meta tensor back raises
probs = torch.empty(2, 150_000, device="meta")
for top_ps in ((0.9, 0.8), (0.9, 1)):
    info = Fields(sampling_seeds=rows, top_ks=rows, top_ps=rows, min_ps=rows, sampling_mask_batch_indices=None)
    info.facts = Fields(truncates=True, max_top_k=None)
    requests = [Fields(rid="r", sampling_params=Fields(top_k=TOP_K_ALL, top_p=p, min_p=0)) for p in top_ps]
    seeds.note_filters(lambda *_: Fields(sampling_info=info), None, Fields(reqs=requests))
    with mock.patch.object(sampler, "multinomial_with_seed", return_value=rows) as draw:
        seeds.redraw_unfiltered(lambda *_: [rows.int()], None, probs, info, rows)
    print(draw.call_count, end=" ")
"""


def run_in_sglang(code, **env):
    need_sglang_1()
    output = subprocess.check_output([SGLANG_PYTHON, "-c", code], env=fast_start(fork=False) | env, text=True)
    return output.splitlines()[-1].split()


@pytest.mark.long
def test_the_peer_access_check_takes_the_names_of_eight_gpus(tmp_path):
    with launch_on_gpus(tmp_path, nvml.Scenario(tmp_path, count=8), "--tp=8") as home:
        visible = home.launch["env"]["CUDA_VISIBLE_DEVICES"]
    assert run_in_sglang(PEER_ACCESS, HOME=str(tmp_path), CUDA_VISIBLE_DEVICES=visible) == ["True"]


def test_only_a_batch_with_an_unfiltered_row_is_drawn_again(tmp_path):
    plugin = Path(seeds.__file__).parents[1]
    assert run_in_sglang(SECOND_DRAW, HOME=str(tmp_path), PYTHONPATH=str(plugin)) == ["0", "1"]

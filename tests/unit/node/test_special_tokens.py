"""SGLang is asked for its special tokens once, in a child that does not outlive the question."""

import asyncio
from types import SimpleNamespace

import psutil
import pytest

from infctl.domain.errors import StartFailed
from infctl.store.records.cluster import PromptAffixes
from infctl_daemon.node.launch.tokenizer import SpecialTokens, special_tokens
from tests.support.clients.stream_client import until

FAKE_SGLANG = """
import os, time, types

def get_tokenizer(model, **options):
    with open(os.environ["PIDS"], "a") as pids:
        print(os.getpid(), file=pids)
    time.sleep(float(os.environ.get("SLEEP", 0)))
    encode = lambda text: [2, *text.encode(), 3]
    return types.SimpleNamespace(encode=encode, eos_token_id=None, additional_stop_token_ids={6})
"""


@pytest.fixture
def ask(tmp_path):
    module = tmp_path / "sglang/srt/hf_transformers/tokenizer.py"
    module.parent.mkdir(parents=True)
    module.write_text(FAKE_SGLANG)
    (tmp_path / "pids").touch()
    spec = SimpleNamespace(python="", image=None, model_path=str(tmp_path), engine_args=[])

    def ask(version=(1, 0, 1), **env):
        env |= {"PYTHONPATH": str(tmp_path), "PIDS": str(tmp_path / "pids")}
        return special_tokens(spec, version, tmp_path / "cache", env, None)

    return ask


async def test_the_answer_is_cached_until_the_model_or_sglang_changes(ask, tmp_path):
    assert await asyncio.gather(ask(), ask()) == [SpecialTokens(PromptAffixes((2,), (3,)), (6,))] * 2
    assert len((tmp_path / "pids").read_text().split()) == 1
    await ask(version=(1, 0, 2))
    (tmp_path / "tokenizer_config.json").write_text("{}")
    await ask()
    assert len((tmp_path / "pids").read_text().split()) == 3


async def test_a_failure_is_explained_and_not_cached(ask):
    with pytest.raises(StartFailed, match="ValueError"):
        await ask(SLEEP="never")
    assert (await ask()).eos_ids == (6,)


async def test_cancelling_ends_the_child(ask, tmp_path):
    asking = asyncio.create_task(ask(SLEEP="100"))
    pid = await until((tmp_path / "pids").read_text, 30, "the child runs")
    asking.cancel()
    await asyncio.wait([asking])
    assert not psutil.pid_exists(int(pid))

"""A model without a tokenizer.json gets one that tokenises as the engine does, or a clear refusal."""

import asyncio
import base64
import json
import os
import shutil
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from infctl.domain.errors import StartFailed
from infctl.store.records.cluster import GroupSpec
from infctl_daemon.node.launch.tokenizer import tokenizer_for
from tests.support.engines.real_engine import SGLANG_MODEL, SGLANG_PYTHON, fast_start, need_sglang

pytestmark = [pytest.mark.sglang]

TIKTOKEN_CLASS = """
import os, tiktoken, tiktoken.load
from transformers import PreTrainedTokenizer

class Tik(PreTrainedTokenizer):
    vocab_files_names = {"vocab_file": "tiktoken.model"}

    def __init__(self, vocab_file, **kwargs):
        ranks = tiktoken.load.load_tiktoken_bpe(vocab_file)
        self.extra = {"[EOS]": len(ranks), "<|call|>": len(ranks) + 1}
        pattern = r"[\\p{Han}]+| ?[\\p{L}&&[^\\p{Han}]]+|\\p{N}{1,3}|\\s+|[^\\s\\p{L}\\p{N}]+"
        self.model = tiktoken.Encoding("tik", pat_str=pattern, mergeable_ranks=ranks, special_tokens=self.extra)
        super().__init__(**kwargs)

    vocab_size = property(lambda self: self.model.n_vocab)

    def get_vocab(self):
        return {**{f"t{number}": number for number in range(self.extra["[EOS]"])}, **self.extra}

    def _convert_id_to_token(self, number):
        return self.model.decode([number])

    def _convert_token_to_id(self, token):
        return self.extra.get(token)

    def encode(self, text, **_):
        return self.model.encode(text.lower() if os.environ.get("LOWER") else text, allowed_special="all")

    def decode(self, ids, skip_special_tokens=False, **_):
        return self.model.decode([one for one in ids if not (skip_special_tokens and one == self.extra["[EOS]"])])
"""


@pytest.fixture
def model(tmp_path):
    need_sglang()
    (folder := tmp_path / "model").mkdir()
    shutil.copy(SGLANG_MODEL / "config.json", folder)
    return folder


def convert(model, python=SGLANG_PYTHON, **env):
    spec = GroupSpec(
        name="a", pool="p", node="n", model_path=str(model), max_running=1, max_queued=1, engine="sglang",
        python=str(python), engine_args=["--trust-remote-code"],
    )  # fmt: skip
    env = {**os.environ, **fast_start(fork=False), "HF_HOME": str(model.parent / "hf"), **env}
    return asyncio.run(tokenizer_for(spec, model.parent / "converted", env, None))


@pytest.mark.long
def test_tekken_is_converted_once(model):
    shutil.copy(
        next(SGLANG_PYTHON.parents[1].glob("lib/*/site-packages/mistral_common/data/tekken_*.json")),
        model / "tekken.json",
    )
    tokenizer = Tokenizer.from_file(path := convert(model))
    ids = tokenizer.encode("Hello world").ids
    assert (ids[0], len(ids), tokenizer.decode(ids)) == (tokenizer.token_to_id("<s>"), 3, "Hello world")
    assert convert(model, python=Path("/no/such/python")) == path


def test_tiktoken_is_converted_unless_the_engine_tokenises_differently(model):
    tokens = [bytes([byte]) for byte in range(256)] + [b"he", b"ll", b"hell", b"hello"]
    (model / "tiktoken.model").write_text(
        "".join(f"{base64.b64encode(t).decode()} {n}\n" for n, t in enumerate(tokens))
    )
    (model / "tik.py").write_text(TIKTOKEN_CLASS)
    config = {"tokenizer_class": "Tik", "auto_map": {"AutoTokenizer": ["tik.Tik", None]}, "eos_token": "[EOS]"}
    (model / "tokenizer_config.json").write_text(json.dumps(config))
    with pytest.raises(StartFailed, match=r"differs from the engine's on .Hello, world"):
        convert(model, LOWER="1")
    tokenizer = Tokenizer.from_file(convert(model))
    assert tokenizer.encode("hello<|call|>[EOS]").ids == [259, 261, 260]
    assert tokenizer.decode([259, 261, 260]) == "hello<|call|>"

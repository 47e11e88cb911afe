"""The gateway loads the tokenizers that SGLang serves."""

import hashlib
import json

from infctl_daemon.engine.sim.model import write_model
from infctl_daemon.gateway.tokenizer.cache import TokenizerCache


async def test_digits_may_be_split_after_the_byte_level_step_as_in_falcon(tmp_path):
    write_model(tmp_path)
    content = json.loads((tmp_path / "tokenizer.json").read_text())
    vocab = content["model"]["vocab"]
    vocab["²7"] = len(vocab)  # training with these steps can merge the byte 0xB2 with a digit
    content["model"]["merges"].append(["²", "7"])
    steps = [
        {"type": "Punctuation", "behavior": "Contiguous"},
        content["pre_tokenizer"],
        {"type": "Digits", "individual_digits": False},
        {"type": "Split", "pattern": {"Regex": "[0-9][0-9][0-9]"}, "behavior": "Isolated", "invert": False},
    ]
    data = json.dumps(content | {"pre_tokenizer": {"type": "Sequence", "pretokenizers": steps}}).encode()
    digest = hashlib.sha256(data).hexdigest()
    cache = TokenizerCache()
    await cache.add(data, "test", digest)
    tokenizer = cache.get(digest)
    assert tokenizer.decode(tokenizer.encode("rank 1234").ids) == "rank 1234"

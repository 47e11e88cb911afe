"""Loads a model's tokenizer as SGLang does, and prints JSON about it.

Runs standalone in the engine's interpreter: `python -c SOURCE MODEL_PATH TOKENIZER_MODE [trust] [--special-tokens]`.
It prints a tokenizer.json that was checked against SGLang's, or with `--special-tokens` the BOS and end tokens.
After an upgrade in place the previous release's daemon runs this file too, so its arguments keep their meaning.
"""

import json
import os
import random
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from typing import Any

SAMPLES = (
    "Hello, world! It's 2026, and they'LL pay $1,234,567.89 (or 3.14e-10).",
    "def f(x):\n\tif x >= 10:\r\n        return  {'camelCase_name': None}   \n\n\n",
    "你好，世界。漢字とかな mixed한국어 Привет مرحبا नमस्ते naïve e\u0301 👩‍👩‍👧 🙂",
    " leading and trailing  ",
)


def load(model: str, mode: str, trust: bool) -> Any:
    try:
        module = import_module("sglang.srt.hf_transformers.tokenizer")
    except ModuleNotFoundError:  # before SGLang 1.0
        module = import_module("sglang.srt.utils.hf_transformers_utils")
    return module.get_tokenizer(model, tokenizer_mode=mode, trust_remote_code=trust)


def convert(engine: Any, model: Path) -> Any:
    fast = import_module("tokenizers").Tokenizer
    if isinstance(backend := getattr(engine, "backend_tokenizer", None), fast):
        return fast.from_str(backend.to_str())
    if (model / "tekken.json").exists():
        converter = import_module("transformers.integrations.mistral").MistralConverter
        return converter(str(model / "tekken.json")).converted()
    for value in vars(engine).values():
        if isinstance(value, import_module("tiktoken").Encoding):
            with tempfile.TemporaryDirectory() as folder:
                import_module("transformers.integrations.tiktoken").convert_tiktoken_to_fast(value, folder)
                return fast.from_file(f"{folder}/tokenizer.json")
    sys.exit(f"{type(engine).__name__} is neither a tiktoken nor a tekken tokenizer")


def match_engine(engine: Any, converted: Any) -> dict[str, Any]:
    """Add the engine's first tokens to each text, and skip only the special tokens that it skips."""
    plain = converted.encode("a").ids
    if prefix_ids := engine.encode("a")[: -len(plain)]:
        added = [(f"first{number}", token) for number, token in enumerate(prefix_ids)]
        template = [*(name for name, _ in added), "$A"]
        converted.post_processor = import_module("tokenizers").processors.TemplateProcessing(
            template, special_tokens=added
        )
    data: dict[str, Any] = json.loads(converted.to_str())
    for token in data["added_tokens"]:
        token["special"] = not engine.decode([token["id"]], skip_special_tokens=True)
    return data


def check(engine: Any, converted: Any) -> None:
    added = converted.get_added_tokens_decoder()
    ordinary = [token for token in range(converted.get_vocab_size()) if token not in added]
    mixed = [random.Random(seed).choices(ordinary, k=50) for seed in range(200)]
    for text in (*SAMPLES, *map(converted.decode, mixed)):
        ids = list(engine.encode(text))
        if converted.encode(text).ids != ids or converted.decode(ids) != engine.decode(ids, skip_special_tokens=True):
            sys.exit(f"the converted tokenizer differs from the engine's on {text[:80]!r}")
    for token in added:
        if converted.id_to_token(token) != engine.convert_ids_to_tokens(token):
            sys.exit(f"the converted tokenizer differs from the engine's on special token {token}")


def special_tokens(engine: Any) -> dict[str, Any]:
    """Return the ids that the engine puts around a text prompt, and those at which its tokenizer ends an answer."""
    added = list(engine.encode(""))
    sample = list(engine.encode("a"))
    split = 0
    while split < len(added) and added[split] == sample[split]:
        split += 1
    suffix = added[split:]
    if suffix and sample[-len(suffix) :] != suffix:
        sys.exit(f"the tokenizer adds {added} to an empty text, but not to others")
    eos_ids = {engine.eos_token_id, *(getattr(engine, "additional_stop_token_ids", None) or ())} - {None}
    return {"prompt_affixes": {"prefix": added[:split], "suffix": suffix}, "eos_ids": sorted(eos_ids)}


def main(model: str, mode: str, *flags: str) -> None:
    with open(os.dup(1), "w") as out:
        os.dup2(2, 1)  # libraries print while they load
        engine = load(model, mode, "trust" in flags)
        if "--special-tokens" in flags:
            json.dump(special_tokens(engine), out)
            return
        converted = convert(engine, Path(model))
        text = json.dumps(match_engine(engine, converted), sort_keys=True)
        check(engine, converted.from_str(text))
        out.write(text)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Writes and edits tokenizer.json as models publish it, in format 1.0.

The `tokenizers` library cannot train, and saves only a later format, which SGLang cannot read.
"""

import json
from pathlib import Path

from tokenizers import Tokenizer

_PRINTABLE = (*range(33, 127), *range(161, 173), *range(174, 256))
_OTHERS = [byte for byte in range(256) if byte not in _PRINTABLE]
_LETTERS = [chr(byte if byte in _PRINTABLE else 256 + _OTHERS.index(byte)) for byte in range(256)]
ALPHABET = sorted(_LETTERS)


def build_byte_level(words=(), *, add_prefix_space=False):
    """Return a byte-level BPE in which each byte and each of the words is a token."""
    vocab = {letter: number for number, letter in enumerate(ALPHABET)}
    merges = []
    for word in words:
        pieces = [_LETTERS[byte] for byte in word.encode()]
        while len(pieces) > 1:
            pairs = [pieces[start : start + 2] for start in range(0, len(pieces), 2)]
            pieces = ["".join(pair) for pair in pairs]
            for pair, piece in zip(pairs, pieces, strict=True):
                if piece not in vocab:
                    vocab[piece] = len(vocab)
                    merges.append(pair)
    byte_level = {"type": "ByteLevel", "add_prefix_space": add_prefix_space, "trim_offsets": True, "use_regex": True}
    return {
        "version": "1.0",
        "added_tokens": [],
        "pre_tokenizer": byte_level,
        "decoder": byte_level,
        "model": {"type": "BPE", "ignore_merges": True, "vocab": vocab, "merges": merges},
    }


def list_ids(content):
    """Return the id of each token, also of the added ones."""
    return content["model"]["vocab"] | {token["content"]: token["id"] for token in content["added_tokens"]}


def add_tokens(content, texts, *, special):
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip"), False) | {"normalized": not special, "special": special}
    for text in dict.fromkeys(texts):
        ids = list_ids(content)
        content["added_tokens"].append({"id": ids.get(text, len(ids)), "content": text, **flags})


def compile_content(content):
    return Tokenizer.from_str(json.dumps(content)).compile()


def read_tokenizer(folder):
    return json.loads((Path(folder) / "tokenizer.json").read_text(encoding="utf-8"))


def write_tokenizer(folder, content):
    Path(folder).mkdir(parents=True, exist_ok=True)
    (Path(folder) / "tokenizer.json").write_text(json.dumps(content), encoding="utf-8")

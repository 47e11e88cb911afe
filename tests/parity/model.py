"""Writes a family's model without weights: a small byte-level tokenizer with its markers, and a chat template."""

from __future__ import annotations

import json
import re
from functools import cached_property
from pathlib import Path

from tests.parity.cases import ANSWER, CALL, cases_of
from tests.parity.families import END, Family
from tests.support.engines.tokenizer_file import (
    add_tokens,
    build_byte_level,
    compile_content,
    list_ids,
    write_tokenizer,
)

CONTEXT = 65536
_GPT_OSS_CALL_ID = 200012  # SGLang knows this token by its id
_MARKER = re.compile(
    r"<\|[^<>\s]+>|<\w+\|>|<｜[^<>｜]+｜>|｜\w+｜|\[/?[A-Z_]+\]|\]<\]minimax\[>\["
    r"|</?[\w:|]*(?:think|_calls?|_key|_value|_sep)>"
)
_WORD = re.compile(r"'s|'t|'re|'ve|'m|'ll|'d| ?[^\W\d_]+| ?\d+| ?(?:[^\s\w]|_)+|\s+(?!\S)|\s+")  # as GPT-2 splits text
_CONVERSATION = (
    "{% if tools %}Tools: {{ tools | tojson }}\n{% endif %}"
    "{% for message in messages %}<|start|>{{ message.role }}\n{{ message.content }}<|turn_end|>{% endfor %}"
    "<|start|>assistant"
)


class Model:
    def __init__(self, folder: Path, family: Family) -> None:
        self.folder = folder
        self.family = family
        self._tokenizer_content = _build_tokenizer(family)
        ids = list_ids(self._tokenizer_content)
        self.vocab_size = max(ids.values()) + 1
        self.end_ids = sorted({ids[token] for token in (END, family.end, family.call_end)})
        config = {
            "architectures": ["LlamaForCausalLM"],
            "model_type": "llama",
            "max_position_embeddings": CONTEXT,
            "vocab_size": self.vocab_size,
            "eos_token_id": self.end_ids,
        }
        tokenizer_config = {
            "tokenizer_class": "PreTrainedTokenizerFast",
            "eos_token": END,
            "chat_template": _chat_template(family),
            **family.tokenizer_config,
        }
        write_tokenizer(folder, self._tokenizer_content)
        (folder / "config.json").write_text(json.dumps(config))
        (folder / "tokenizer_config.json").write_text(json.dumps(tokenizer_config))

    @cached_property
    def tokenizer(self):
        """Not for SGLang's interpreter, whose library is older."""
        return compile_content(self._tokenizer_content)

    def position_after(self, word: str, output: str) -> int:
        """Return how many tokens of `output` it takes to say `word`."""
        ids = self.tokenizer.encode(output).ids
        texts = (self.tokenizer.decode(ids[:count], skip_special_tokens=False) for count in range(len(ids) + 1))
        return next(count for count, text in enumerate(texts) if word in text)


def _chat_template(family: Family) -> str:
    if not family.reasoning_parser or not family.prompt_opens_reasoning:
        return _CONVERSATION
    opening, closing = map(json.dumps, family.think)
    return _CONVERSATION + "{{ " + opening + " }}{{ '' if thinking else " + closing + " }}"


def _build_tokenizer(family: Family) -> dict:
    """Each word of the ordinary cases becomes a token. Other text falls into pieces, and an emoji into bytes."""
    texts = _MARKER.split(ANSWER.output(family) + CALL.output(family))
    content = build_byte_level(word for text in texts for word in _WORD.findall(text))
    framing = [family.call_end, family.end, END, "<|start|>"]
    add_tokens(content, framing, special=True)
    outputs = family.think[0] + "".join(case.output(family) for case in cases_of(family))
    markers = sorted(set(_MARKER.findall(outputs)) - set(framing))
    add_tokens(content, markers, special=family.has_special_markers)
    if family.tool_parser == "gpt-oss":
        for token in content["added_tokens"]:
            if token["content"] == family.call_end:
                token["id"] = _GPT_OSS_CALL_ID
            content["model"]["vocab"][token["content"]] = token["id"]  # or loading would renumber it
    return content

"""Writes a family's model without weights: a small byte-level tokenizer with its markers, and a chat template."""

from __future__ import annotations

import json
import re
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers

from tests.parity.cases import ANSWER, CALL, cases_of
from tests.parity.families import END, Family

CONTEXT = 65536
_GPT_OSS_CALL_ID = 200012  # SGLang knows this token by its id
_MARKER = re.compile(
    r"<\|[^<>\s]+>|<\w+\|>|<｜[^<>｜]+｜>|｜\w+｜|\[/?[A-Z_]+\]|\]<\]minimax\[>\["
    r"|</?[\w:|]*(?:think|_calls?|_key|_value|_sep)>"
)
_CONVERSATION = (
    "{% if tools %}Tools: {{ tools | tojson }}\n{% endif %}"
    "{% for message in messages %}<|start|>{{ message.role }}\n{{ message.content }}<|turn_end|>{% endfor %}"
    "<|start|>assistant"
)


class Model:
    def __init__(self, folder: Path, family: Family) -> None:
        self.folder = folder
        self.family = family
        self.tokenizer = _train_tokenizer(family)
        self.vocab_size = max(self.tokenizer.get_vocab().values()) + 1
        self.end_ids = sorted({self.tokenizer.token_to_id(token) for token in (END, family.end, family.call_end)})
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
        folder.mkdir(parents=True, exist_ok=True)
        self.tokenizer.save(str(folder / "tokenizer.json"))
        (folder / "config.json").write_text(json.dumps(config))
        (folder / "tokenizer_config.json").write_text(json.dumps(tokenizer_config))

    def position_after(self, word: str, output: str) -> int:
        """Return how many tokens of `output` it takes to say `word`."""
        return self.tokenizer.encode(output).char_to_token(output.index(word) + len(word) - 1) + 1


def _chat_template(family: Family) -> str:
    if not family.reasoning_parser or not family.prompt_opens_reasoning:
        return _CONVERSATION
    opening, closing = map(json.dumps, family.think)
    return _CONVERSATION + "{{ " + opening + " }}{{ '' if thinking else " + closing + " }}"


def _train_tokenizer(family: Family) -> Tokenizer:
    """Each word of the ordinary cases becomes a token. Other text falls into pieces, and an emoji into bytes."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(initial_alphabet=pre_tokenizers.ByteLevel.alphabet(), show_progress=False)
    tokenizer.train_from_iterator(_MARKER.split(ANSWER.output(family) + CALL.output(family)), trainer)
    framing = [family.call_end, family.end, END, "<|start|>"]
    tokenizer.add_special_tokens(framing)
    outputs = family.think[0] + "".join(case.output(family) for case in cases_of(family))
    markers = sorted(set(_MARKER.findall(outputs)) - set(framing))
    if family.has_special_markers:
        tokenizer.add_special_tokens(markers)
    else:
        tokenizer.add_tokens(markers)
    if family.tool_parser == "gpt-oss":
        content = json.loads(tokenizer.to_str())
        for token in content["added_tokens"]:
            if token["content"] == family.call_end:
                token["id"] = _GPT_OSS_CALL_ID
            content["model"]["vocab"][token["content"]] = token["id"]  # or loading would renumber it
        return Tokenizer.from_str(json.dumps(content))
    return tokenizer

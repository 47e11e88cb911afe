"""The soak's requests: agents, chats and long reasoning in every API, scaled down for a small machine.

In production an agent's step adds 870 tokens to a cached prefix of 120,000, a chat's prompt has 6,900 tokens (85,000 at
p99), and reasoning generates 30,000. Prompts keep these proportions, and two have their full size. Each request has
only one right answer.
"""

import json
import random
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from infctl.client.local.plan import MODEL, Engine
from tests.soak.settings import PLAIN_POOL
from tests.support.inputs import images

CHAT = "/v1/chat/completions"
COMPLETIONS = "/v1/completions"
MESSAGES = "/v1/messages"
RESPONSES = "/v1/responses"
GENERATE = "/generate"

AGENT_TOKENS = 120
CHAT_TOKENS = 85
REASONING_TOKENS = 400
POISON_BYTE = 0x7F  # a token that no other prompt has, and that the simulated engine never generates
_WORDS = ("the", "worker", "gateway", "daemon", "sends", "keeps", "counts", "lease", "queue", "request", "again")
_SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}, "required": ["path"]}


class Mode(StrEnum):
    """How a client sends a request and reads its answer."""

    WHOLE = "whole"
    STREAM = "stream"
    RESUME = "resume"  # disconnects once by itself, and reconnects whenever it must
    IDEMPOTENT = "idempotent"  # sends it twice with one key
    CANCEL = "cancel"
    DISCONNECT = "disconnect"

    @property
    def is_streamed(self) -> bool:
        return self not in (Mode.WHOLE, Mode.IDEMPOTENT)


_ALL_MODES = (*Mode, Mode.STREAM, Mode.STREAM, Mode.RESUME, Mode.RESUME)
_PLAIN_MODES = (Mode.WHOLE, Mode.STREAM)


@dataclass(frozen=True)
class Case:
    """A request; a GET if it has no body. `next_turn` continues a stored response."""

    name: str
    path: str
    body: dict[str, Any] | None
    modes: tuple[Mode, ...] = _ALL_MODES
    next_turn: Case | None = None
    can_continue: bool = True
    is_poison: bool = False

    @property
    def pool(self) -> str:
        return self.body["model"] if self.body else ""

    @property
    def max_tokens(self) -> int:
        return (self.body or {}).get("max_tokens", AGENT_TOKENS)


def make_poison(pool: str, number: int) -> Case:
    body = {"model": pool, "prompt": f"request {number} {POISON_BYTE:c}", "max_tokens": CHAT_TOKENS}
    return Case("poison", COMPLETIONS, body, _PLAIN_MODES, is_poison=True)


def make_plain_cases(count: int) -> list[Case]:
    """Return different requests for the pool with default settings."""
    greedy = {"model": PLAIN_POOL, "temperature": 0, "max_tokens": CHAT_TOKENS}
    cases = []
    for number in range(count // 2):
        text = f"request {number}"
        messages = [{"role": "user", "content": text}]
        cases.append(Case(f"plain-{number}", COMPLETIONS, greedy | {"prompt": text}, (Mode.STREAM,)))
        cases.append(Case(f"plain-chat-{number}", CHAT, greedy | {"messages": messages}, (Mode.STREAM,)))
    return cases


def make_full_size_cases(seed: int) -> list[Case]:
    """The longer one is sent as token ids, because tokenising it would take much of the soak's CPU."""
    rng = random.Random(seed)
    greedy = {"model": MODEL, "temperature": 0, "max_tokens": AGENT_TOKENS}
    messages = [{"role": "user", "content": " ".join(rng.choices(_WORDS, k=20_000))}]
    token_ids = rng.choices(range(300, 600), k=120_000)  # words
    return [
        Case("full-size-chat", CHAT, greedy | {"messages": messages}),
        Case("full-size-completion", COMPLETIONS, greedy | {"prompt": token_ids}),
    ]


def make_cases(seed: int, engine: Engine) -> list[Case]:
    rng = random.Random(seed)
    divisor = 10 if engine is Engine.SIM else 100  # the tiny model's context has 4,096 tokens

    def make_text(production_tokens: int) -> str:
        return " ".join(rng.choices(_WORDS, k=production_tokens // divisor))

    def make_step() -> list[dict[str, str]]:
        call = json.dumps({"name": "read", "arguments": {"path": make_text(100)}})
        answer = f"<think>{make_text(200)}</think>{make_text(100)}\n<tool_call>\n{call}\n</tool_call>"
        return [{"role": "user", "content": f"{make_text(870)} Say exactly: {answer}"}]

    def make_chat(production_tokens: int, **fields: Any) -> dict[str, Any]:
        messages = [{"role": "user", "content": make_text(production_tokens)}]
        return greedy | {"messages": messages, "max_tokens": CHAT_TOKENS, **fields}

    def make_completion(tokens: int, **fields: Any) -> dict[str, Any]:
        return greedy | {"prompt": make_text(500), "max_tokens": tokens, "return_token_ids": True, **fields}

    greedy = {"model": MODEL, "temperature": 0}
    prefix = make_text(120_000)
    function = {"name": "read", "parameters": _SCHEMA}
    chat_agent = greedy | {
        "messages": [{"role": "system", "content": prefix}, *make_step()],
        "tools": [{"type": "function", "function": function}],
        "max_tokens": AGENT_TOKENS,
    }
    messages_agent = greedy | {
        "system": prefix,
        "messages": make_step(),
        "tools": [{"name": "read", "input_schema": _SCHEMA}],
        "max_tokens": AGENT_TOKENS,
    }
    responses_agent = greedy | {
        "instructions": prefix,
        "input": make_step(),
        "tools": [{"type": "function", **function}],
        "max_output_tokens": AGENT_TOKENS,
    }
    turn = greedy | {"input": make_text(6900), "max_output_tokens": CHAT_TOKENS}
    next_turn = Case("next-turn", RESPONSES, turn | {"input": make_text(870)})
    sampling = {"temperature": 0, "max_new_tokens": CHAT_TOKENS, "ignore_eos": True}
    generate = {"model": MODEL, "text": make_text(6900), "sampling_params": sampling}
    documents = [make_text(1000) for _ in range(4)]
    whole = (Mode.WHOLE,)
    cases = [
        Case("chat-agent", CHAT, chat_agent),
        Case("messages-agent", MESSAGES, messages_agent),
        Case("responses-agent", RESPONSES, responses_agent, _PLAIN_MODES),
        Case("conversation", RESPONSES, turn, _PLAIN_MODES, next_turn),
        Case("background", RESPONSES, turn | {"background": True}, (Mode.RESUME,)),
        Case("chat", CHAT, make_chat(6900)),
        Case("long-chat", CHAT, make_chat(85_000)),
        Case("choices", CHAT, make_chat(6900, n=2)),
        Case("reasoning", COMPLETIONS, make_completion(REASONING_TOKENS, ignore_eos=True)),
        Case("logprobs", COMPLETIONS, make_completion(REASONING_TOKENS, ignore_eos=True, logprobs=2)),
        Case("grammar", COMPLETIONS, make_completion(CHAT_TOKENS, regex="[0-9]{20}-[a-z]{40}")),
        Case("penalty", COMPLETIONS, make_completion(CHAT_TOKENS, presence_penalty=1.0)),
        Case("generate", GENERATE, generate),
        Case("embeddings", "/v1/embeddings", {"model": "embed", "input": documents}, whole, can_continue=False),
        Case(
            "rerank",
            "/v1/rerank",
            {"model": "rerank", "query": "lease", "documents": documents},
            whole,
            can_continue=False,
        ),
        Case("count-tokens", f"{MESSAGES}/count_tokens", messages_agent, whole),
        Case("tokenize", "/tokenize", {"model": MODEL, "prompt": make_text(6900)}, whole),
        Case("model", f"/v1/models/{MODEL}", None, whole),
    ]
    if engine is Engine.SIM:  # the tiny model takes no images, and each launch would compile a sampler for the seed
        picture = images.picture(seed)
        message = images.user(images.text(make_text(870)), images.image(picture))
        media = generate | {"text": "<|image|> the worker", "image_data": images.data_url(picture)}
        cases += [
            Case("image", CHAT, make_chat(0, messages=[message])),
            Case("media", GENERATE, media, _PLAIN_MODES, can_continue=False),
            Case("seed", COMPLETIONS, make_completion(CHAT_TOKENS, temperature=1.0, seed=seed)),
        ]
    return cases

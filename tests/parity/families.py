"""The model families: a pair of SGLang's parsers each, and the markup that such a model writes."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from tests.parity import call_syntax as syntax

END = "<|turn_end|>"

_NEEDS_RECIPE = "parsed by the package sgl-deepseek-recipe, which `make sglang` does not install"
UNCHECKED = {
    "deepseek-v4": _NEEDS_RECIPE,
    "deepseek-v41": _NEEDS_RECIPE,
    "deepseekv4": _NEEDS_RECIPE,
    "deepseekv41": _NEEDS_RECIPE,
    "ergo": "parsed from the control tokens of the model's own tokenizer",
}


@dataclass(frozen=True)
class Family:
    tool_parser: str
    reasoning_parser: str
    calls: syntax.CallSyntax
    think: tuple[str, str] = ("<think>", "</think>")
    prompt_opens_reasoning: bool = True
    always_reasons: bool = False
    effort: str = ""  # the `reasoning_effort` that turns reasoning on
    answer: str = "{}"
    preamble: str = "{}"  # text before a call; empty if the format has none
    has_several_calls: bool = True
    end: str = END
    call_end: str = END
    has_special_markers: bool = False  # decoding skips them unless SGLang asks for them
    refused_cases: tuple[str, ...] = ()  # by SGLang, with 400
    model_type: str = "llama"
    tokenizer_config: dict[str, Any] = field(default_factory=dict)

    def __str__(self) -> str:
        return self.name

    @property
    def name(self) -> str:
        if self.tool_parser == self.reasoning_parser:
            return self.tool_parser
        return f"{self.tool_parser}+{self.reasoning_parser or 'none'}"


_SPECIAL = {"has_special_markers": True, "prompt_opens_reasoning": False}
_CHANNELS = {
    **_SPECIAL,
    "think": ("<|channel|>analysis<|message|>", "<|end|><|start|>assistant"),
    "always_reasons": True,
    "answer": "<|channel|>final<|message|>{}",
    "preamble": "",
    "end": "<|return|>",
    "call_end": "<|call|>",
}
_INKLING = {
    **_SPECIAL,
    "think": ("<|message_model|><|content_thinking|>", "<|end_message|>"),
    "answer": "<|message_model|><|content_text|>{}<|end_message|>",
    "preamble": "<|message_model|><|content_text|>{}<|end_message|>",
}
_RESPONSE_TEMPLATE = {
    "defaults": {"role": "assistant"},
    "start_anchor_pattern": r"<\|start\|>assistant",
    "fields": {
        "thinking": {"open": "<think>", "close": "</think>", "content": "text"},
        "content": {"open": "<|say|>", "close": END, "content": "text"},
        "tool_calls": {
            "open_pattern": r"<\|use\|>(?P<name>\w+)<\|with\|>",
            "close": "<|used|>",
            "repeats": True,
            "content": "json",
            "transform": {"type": "function", "function": {"name": "{name}", "arguments": "{content}"}},
        },
    },
}

QWEN_3 = Family("qwen", "qwen3", syntax.QWEN, ("<think>\n", "\n</think>\n\n"), prompt_opens_reasoning=False)
QWEN_CODER = Family("qwen3_coder", "qwen3", syntax.QWEN_XML, ("<think>\n", "\n</think>\n\n"), preamble="{}\n\n")
QWEN_4 = Family("qwen4", "qwen4", syntax.QWEN_XML, has_special_markers=True)
GLM_47 = Family("glm47", "glm45", syntax.GLM_47)
GPT_OSS = Family("gpt-oss", "gpt-oss", syntax.HARMONY, has_several_calls=False, model_type="gpt_oss", **_CHANNELS)
GEMMA_4 = Family(
    "gemma4", "gemma4", syntax.GEMMA, ("<|channel>thought\n", "<channel|>"), model_type="gemma4", **_SPECIAL
)
LLAMA_3 = Family("llama3", "", syntax.LLAMA, preamble="", has_special_markers=True)
KIMI_K3 = Family(
    "kimi_k3",
    "kimi_k3",
    syntax.KIMI_K3,
    ("<|open|>think<|sep|>", "<|close|>think<|sep|>"),
    answer="<|open|>response<|sep|>{}<|close|>response<|sep|>",
    preamble="<|open|>response<|sep|>{}<|close|>response<|sep|>",
    has_special_markers=True,
)

MAIN_FAMILIES = [
    QWEN_3,
    QWEN_CODER,
    GLM_47,
    GPT_OSS,
    GEMMA_4,
    KIMI_K3,
    Family("kimi_k2", "kimi_k2", syntax.KIMI_K2),
    Family("deepseekv32", "deepseek-v3", syntax.DEEPSEEK_V32),
    Family("minimax-m2", "minimax", syntax.MINIMAX_M2, always_reasons=True),
    Family("mistral", "mistral", syntax.MISTRAL, ("[THINK]", "[/THINK]"), effort="high", **_SPECIAL),
]
FAMILIES = [
    *MAIN_FAMILIES,
    QWEN_4,
    Family("apertus2509", "apertus2509", syntax.APERTUS, ("<|inner_prefix|>", "<|inner_suffix|>"), **_SPECIAL),
    Family("beam", "beam", syntax.BEAM, **_CHANNELS),
    Family(
        "cohere_command4",
        "cohere_command4",
        syntax.COHERE,
        ("<|START_THINKING|>", "<|END_THINKING|>"),
        always_reasons=True,
        answer="<|START_TEXT|>{}<|END_TEXT|>",
        preamble="",
    ),
    Family("deepseekv3", "deepseek-r1", syntax.DEEPSEEK_V3, always_reasons=True),
    Family("deepseekv31", "deepseek-v3", syntax.DEEPSEEK_V31),
    Family("dots", "dots", syntax.DOTS),
    Family("ernie55", "ernie55", syntax.ERNIE, ("<ernie:think>", "</ernie:think>")),
    Family("flint", "flint", syntax.GLM_47, prompt_opens_reasoning=False),
    Family("gigachat3", "", syntax.GIGACHAT_3, has_several_calls=False),
    Family("gigachat35", "gigachat35", syntax.GIGACHAT_35, always_reasons=True),
    Family("gigachat4", "gigachat4", syntax.GIGACHAT_35, always_reasons=True),
    Family("glm", "glm45", syntax.GLM_45, prompt_opens_reasoning=False),
    Family("glm45", "glm45", syntax.GLM_45, prompt_opens_reasoning=False),
    Family("granite_toolcall_parser", "granite_thinking_parser", syntax.QWEN_XML),
    Family("hermes", "qwen3-thinking", syntax.QWEN, always_reasons=True),
    Family("hunyuan", "hunyuan", syntax.HUNYUAN, effort="high"),
    Family("inkling", "inkling", syntax.INKLING, **_INKLING),
    Family("inkling2", "inkling", syntax.INKLING, **_INKLING),
    Family("interns1", "interns1", syntax.INTERN, has_several_calls=False),  # 0.5.23 streams only the first
    Family("iquest_q1", "iquest_q1", syntax.IQUEST),
    Family("k2_horizon", "k2_horizon", syntax.K2_HORIZON, ("<ifm|think>", "</ifm|think>"), always_reasons=True),
    Family("lfm2", "", syntax.LFM),
    Family("ling3", "ling3", syntax.GLM_45),
    LLAMA_3,
    Family("mimo", "mimo", syntax.MIMO),
    Family("minicpm5", "qwen3", syntax.MINICPM),
    Family("minimax-m2", "minimax-append-think", syntax.MINIMAX_M2, always_reasons=True),
    Family("minimax-m3", "minimax-m3", syntax.MINIMAX_M3, ("<mm:think>", "</mm:think>"), prompt_opens_reasoning=False),
    Family("mistral", "", syntax.MISTRAL_LIST, has_special_markers=True),
    Family(
        "muse",
        "muse",
        syntax.MUSE,
        (" to=self<|message|>", "<|eom|><|start|>assistant"),
        answer=" to=user<|message|>{}",
        preamble="",
        **_SPECIAL,
    ),
    Family("nanbeige", "nanbeige", syntax.QWEN_XML),
    Family("poolside_v1", "poolside_v1", syntax.GLM_45),
    Family("pythonic", "", syntax.PYTHONIC),
    Family("qwen", "kimi", syntax.QWEN, ("◁think▷", "◁/think▷"), prompt_opens_reasoning=False),
    Family("qwen25", "", syntax.QWEN),
    Family("qwen3_coder", "granite_thinking_parser", syntax.QWEN_XML),
    Family("qwen3_coder", "nemotron_3", syntax.QWEN_XML),
    Family(
        "response_template",
        "response_template",
        syntax.TEMPLATED,
        answer="<|say|>{}",
        preamble="",
        refused_cases=("strict", "not parallel"),
        tokenizer_config={"response_template": _RESPONSE_TEMPLATE},
        **_SPECIAL,
    ),
    Family("spark25", "qwen3", syntax.GLM_47),
    Family("step3", "step3", syntax.STEP_3, always_reasons=True),
    Family("step3p5", "step3p5", syntax.QWEN_XML, always_reasons=True),
    Family("step5", "step5", syntax.QWEN_XML, always_reasons=True),
    Family("trinity", "qwen3", syntax.QWEN),
    Family("xing4_0", "xing4_0", syntax.XING),
    Family("zyphra_xml", "qwen3", syntax.ZYPHRA),
]


def family_of(tool_parser: str) -> Family:
    return next(family for family in FAMILIES if family.tool_parser == tool_parser)

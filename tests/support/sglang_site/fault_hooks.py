"""An SGLang plugin for tests: it holds a stream at a given token, and replaces what needs CUDA or compiled kernels.

A `logit_bias` of n millionths means "send nothing once n tokens are left of the limit". Gateways pass a bias on to
every attempt, and this one is too small to matter.
"""

import asyncio
import sys

HELD = "fault_hooks: holding a stream"


def hold_at(*tokens_left):
    """Return the `logit_bias` that holds a stream at each of these distances from its token limit."""
    return {str(token): left / 1e6 for token, left in enumerate(tokens_left, start=2)}  # 1 is the end of text


def generate(original, manager, request, *args, **kwargs):
    frames = original(manager, request, *args, **kwargs)
    params = getattr(request, "sampling_params", None)
    bias = params.get("logit_bias") if isinstance(params, dict) else None
    holds = [round(b * 1e6) for b in bias.values() if type(b) is float and 0 < b < 1e-3] if type(bias) is dict else []
    ahead = [params["max_new_tokens"] - left for left in holds if params["max_new_tokens"] > left]
    return _held(frames, min(ahead)) if ahead else frames


async def _held(frames, tokens):
    sent = 0
    async for frame in frames:
        if len(frame["output_ids"]) <= tokens:
            sent = len(frame["output_ids"])
            yield frame
            continue
        if sent < tokens:  # the engine merged frames
            meta = frame["meta_info"] | {"completion_tokens": tokens, "finish_reason": None}
            yield frame | {"output_ids": frame["output_ids"][:tokens], "meta_info": meta}
        print(HELD, file=sys.stderr, flush=True)
        await asyncio.Future()


def _mask_on_cpu(logits, vocab_mask):
    import xgrammar

    xgrammar.apply_token_bitmask_inplace(logits, vocab_mask, backend="cpu")


def install():
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    HookRegistry.register(
        "sglang.srt.managers.tokenizer_manager.TokenizerManager.generate_request", generate, HookType.AROUND
    )
    if "--enable-strict-thinking" in sys.argv:  # 0.5.23 has no CPU branch here
        target = "sglang.srt.constrained.xgrammar_backend.XGrammarGrammarBackend.apply_vocab_mask"
        HookRegistry.register(target, _mask_on_cpu, HookType.REPLACE)
    if "--enable-multimodal" in sys.argv:  # Qwen's image processor imports newer models, which look these up
        import torch

        for name in (
            "sigmoid_mul",
            "qk_gemma_rmsnorm",
            "qk_gemma_rmsnorm_with_gate",
            "qkvzba_split_reshape_cat_contiguous",
        ):
            setattr(torch.ops.sgl_kernel, f"fused_{name}_cpu", None)
    if "--disaggregation-mode" in sys.argv:
        from sglang.srt.disaggregation.mooncake.conn import MooncakeKVSender

        MooncakeKVSender.supports_host_tensor_indices = False  # it would record a CUDA event

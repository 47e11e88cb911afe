"""An SGLang plugin for tests: it holds a stream at a given token, and replaces what needs CUDA or compiled kernels.

A `logit_bias` of n millionths means "send nothing once n tokens are left of the limit". Gateways pass a bias on to
every attempt, and this one is too small to matter.
"""

import asyncio
import inspect
import os
import sys

HELD = "fault_hooks: holding a stream"
UNPADDED = "FAULT_HOOKS_UNPADDED_ATTENTION"  # an environment variable
FAMILY = "FAULT_HOOKS_FAMILY"  # another one, for `family_kernels`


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


def with_history(tokens, number):
    """Return a request id for which the HTTP process acts as if the output had `tokens` tokens already."""
    return f"history-{tokens}-{number}-"


def _add_history(original, manager, batch):
    for row, rid in enumerate(batch.rids):
        if rid.startswith("history-") and (state := manager.rid_to_state.get(rid)):
            tokens = int(rid.split("-")[1])
            batch.completion_tokens[row] += tokens
            if not state.output_ids:
                state.output_ids += [300 + position % 200 for position in range(tokens)]
                state.append_text(manager.tokenizer.decode(state.output_ids))
    return original(manager, batch)


def _mask_on_cpu(logits, vocab_mask):
    import xgrammar

    xgrammar.apply_token_bitmask_inplace(logits, vocab_mask, backend="cpu")


def _to_host(pool, device_pool, host_indices, device_indices, io_backend):
    for host, layers in ((pool.k_buffer, pool.device_k_buffers), (pool.v_buffer, pool.device_v_buffers)):
        for layer, device in enumerate(layers):
            host[host_indices, layer] = device[device_indices].view(-1, *host.shape[2:])


def _to_device(pool, device_pool, host_indices, device_indices, layer, io_backend, is_draft=False):
    for host, layers in ((pool.k_buffer, pool.device_k_buffers), (pool.v_buffer, pool.device_v_buffers)):
        layers[layer][device_indices] = host[host_indices, layer].view(-1, *layers[layer].shape[1:])


def _hierarchical_cache_on_cpu():
    """Replace the pinning of host memory and the copy kernels, for the default layout `page_first`."""
    from sglang.srt.mem_cache.pool_host import base, mha

    build = mha.MHATokenToKVPoolHost.__init__
    mha.MHATokenToKVPoolHost.__init__ = lambda *args, **kwargs: build(*args, **kwargs | {"pin_memory": False})
    mha.MHATokenToKVPoolHost.backup_from_device_all_layer = _to_host
    mha.MHATokenToKVPoolHost.load_to_device_per_layer = _to_device
    base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0  # 10 GiB, which a test machine may not have


def _attend_to_new_tokens_only(original, backend, *args, **kwargs):
    """Skip the rows of a cached prefix, as GPU kernels do. `torch_native` computes them and throws them away."""
    import torch
    from sglang.srt.layers.attention import torch_native_backend as module

    attend = module.scaled_dot_product_attention
    prefixes = iter(inspect.signature(original).bind(backend, *args, **kwargs).arguments["extend_prefix_lens"].tolist())

    def unpadded(query, key, value, **options):
        if not (cached := next(prefixes)) or not options["is_causal"]:
            return attend(query, key, value, **options)
        mask = torch.ones(key.shape[2] - cached, key.shape[2], dtype=torch.bool).tril(cached)
        options |= {"attn_mask": mask, "is_causal": False}
        query[:, :, cached:] = attend(query[:, :, cached:], key, value, **options)
        return query  # SGLang's own scratch tensor, of which it reads only the new rows

    module.scaled_dot_product_attention = unpadded
    try:
        return original(backend, *args, **kwargs)
    finally:
        module.scaled_dot_product_attention = attend


def install():
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    HookRegistry.register(
        "sglang.srt.managers.tokenizer_manager.TokenizerManager.generate_request", generate, HookType.AROUND
    )
    HookRegistry.register(
        "sglang.srt.managers.tokenizer_manager.TokenizerManager._handle_batch_output", _add_history, HookType.AROUND
    )
    if "--enable-strict-thinking" in sys.argv:  # 0.5.23 has no CPU branch here
        target = "sglang.srt.constrained.xgrammar_backend.XGrammarGrammarBackend.apply_vocab_mask"
        HookRegistry.register(target, _mask_on_cpu, HookType.REPLACE)
    if "--enable-multimodal" in sys.argv:  # Qwen's image processor imports newer models, which look these up
        import media_decoders
        import torch

        target = "sglang.srt.managers.tokenizer_manager.TokenizerManager.__init__"
        HookRegistry.register(target, media_decoders.after_start, HookType.AFTER)
        for name in (
            "sigmoid_mul",
            "qk_gemma_rmsnorm",
            "qk_gemma_rmsnorm_with_gate",
            "qkvzba_split_reshape_cat_contiguous",
        ):
            setattr(torch.ops.sgl_kernel, f"fused_{name}_cpu", None)
    if "--attn-dp-size" in sys.argv:
        from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend

        TorchNativeAttnBackend.get_cpu_graph_seq_len_fill_value = lambda backend: 1
    if "--enable-hierarchical-cache" in sys.argv:
        _hierarchical_cache_on_cpu()
    if family := os.environ.get(FAMILY):
        import family_kernels

        family_kernels.install(family)
    if os.environ.get(UNPADDED):
        target = "sglang.srt.layers.attention.torch_native_backend.TorchNativeAttnBackend._run_sdpa_forward_extend"
        HookRegistry.register(target, _attend_to_new_tokens_only, HookType.AROUND)
    if "--disaggregation-mode" in sys.argv:
        from sglang.srt.disaggregation.mooncake.conn import MooncakeKVSender

        MooncakeKVSender.supports_host_tensor_indices = False  # it would record a CUDA event

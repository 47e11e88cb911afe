"""Stand-ins for what SGLang lacks on a CPU for Gemma 3's sliding windows and LFM2's recurrent state."""

import functools
import sys
import types


def _read_windows_from_their_pool():
    """`torch_native` writes a window's KV to the window's own slots, but reads those of the full pool."""
    from sglang.srt.layers.attention import torch_native_backend as native

    def with_window_slots(attend):
        @functools.wraps(attend)
        def run(backend, query, output, keys, values, slots, *args, **kwargs):
            if backend.use_sliding_window_kv_pool and (kwargs.get("sliding_window_size") or 0) > 0:
                translated = backend.runner_ids.ids_in(native.IdSpaceKind.SLIDING_WINDOW, slots.flatten().long())
                slots = translated.view(slots.shape)
            return attend(backend, query, output, keys, values, slots, *args, **kwargs)

        return run

    backend = native.TorchNativeAttnBackend
    backend._run_sdpa_forward_extend = with_window_slots(backend._run_sdpa_forward_extend)
    backend._run_sdpa_forward_decode = with_window_slots(backend._run_sdpa_forward_decode)


def _convolve(inputs, state, weight, bias):
    """Run a causal convolution over channels by tokens. `state` has the inputs before them, and is updated."""
    import torch

    history = torch.cat([state.to(inputs.dtype), inputs], dim=-1)
    state.copy_(history[:, -state.shape[-1] :])
    return torch.nn.functional.conv1d(history[None], weight[:, None], bias, groups=len(weight))[0]


def _convolve_prefill(x, weight, bias, query_start_loc, cache_indices, has_initial_state, conv_states, activation):
    import torch

    outputs = []
    for row, slot in enumerate(cache_indices.tolist()):
        if not has_initial_state[row]:
            conv_states[slot] = 0
        tokens = x[:, query_start_loc[row] : query_start_loc[row + 1]]
        outputs.append(_convolve(tokens, conv_states[slot], weight, bias))
    return torch.cat(outputs, dim=-1)


def _convolve_decode(x, states, weight, bias, activation, conv_state_indices):
    import torch

    rows = zip(x, conv_state_indices.tolist(), strict=True)
    return torch.stack([_convolve(token[:, None], states[slot], weight, bias)[:, 0] for token, slot in rows])


def _state_to_device(src, dst, src_indices, dst_indices, layer_id, **_):
    dst[dst_indices] = src[src_indices, layer_id].view(-1, *dst.shape[1:])


def _state_to_host(src_layers, dst, src_indices, dst_indices, **_):
    for layer, states in enumerate(src_layers):
        dst[dst_indices, layer] = states[src_indices].view(-1, *dst.shape[2:])


def _replace_recurrent_kernels():
    import torch

    unused = sys.modules["sgl_kernel.mamba"] = types.ModuleType("sgl_kernel.mamba")  # these are only imported
    unused.causal_conv1d_fn_cpu = unused.causal_conv1d_update_cpu = unused.chunk_gated_delta_rule_cpu = None
    torch.ops.sgl_kernel.fused_gdn_gating_cpu = None
    torch.ops.sgl_kernel.fused_sigmoid_gating_delta_rule_update_cpu = None
    from sglang.srt.mem_cache.pool_host.mamba import MambaPoolHost
    from sglang.srt.models import lfm2

    lfm2.causal_conv1d_fn = _convolve_prefill
    lfm2.causal_conv1d_update = _convolve_decode
    build = MambaPoolHost.__init__
    MambaPoolHost.__init__ = lambda *args, **kwargs: build(*args, **kwargs | {"pin_memory": False})
    MambaPoolHost._copy_tensor_pf_lf = staticmethod(_state_to_device)
    MambaPoolHost._copy_tensor_all_layers_lf_pf = staticmethod(_state_to_host)


def install(family):
    {"gemma3": _read_windows_from_their_pool, "lfm2": _replace_recurrent_kernels}[family]()

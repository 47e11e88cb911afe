"""An SGLang plugin for tests: plain Python for the compiled kernels that NGRAM speculation needs on a CPU.

Drafting, grammar masks, penalties and scheduling remain SGLang's own. A draft is a tree of tokens whose root is the
request's last token; `mask[i, j]` says that node j is node i or one of its ancestors.
"""

import ctypes
import sys

NO_NODE = -1


def reconstruct_indices_from_tree_mask(masks, lengths, positions, indices, children, siblings, requests, nodes):
    """Fill in each node's position, index in the batch, first child and next sibling."""
    children.fill_(NO_NODE)
    siblings.fill_(NO_NODE)
    for request, mask in enumerate(masks.view(requests, nodes, nodes).tolist()):
        for node in reversed(range(nodes)):
            ancestors = [earlier for earlier in range(node) if mask[node][earlier]]
            index = request * nodes + node
            indices[request, node] = index
            positions[index] = lengths[request] + len(ancestors)
            if ancestors:
                siblings[request, node] = children[request, ancestors[-1]]
                children[request, ancestors[-1]] = node


def verify_tree_greedy_cpu(*, predicts, accept_index, accept_token_num, candidates, target_predict, **links):
    """Walk down each tree for as long as a child holds the token that the model chose."""
    for request, drafts in enumerate(candidates.tolist()):
        node = 0
        for depth in range(accept_index.shape[1]):
            index = links["retrive_index"][request, node]
            token = target_predict.flatten()[index]
            predicts[index] = token
            accept_index[request, depth] = index
            accept_token_num[request] = depth
            node = links["retrive_next_token"][request, node]
            while node != NO_NODE and drafts[node] != token:
                node = links["retrive_next_sibling"][request, node]
            if node == NO_NODE:
                break


def _spans(rows, table, starts, ends, slots):
    """Yield each request's span of the table of KV slots, and its part of the flat `slots`."""
    offset = 0
    for row, start, end in zip(rows.tolist(), starts.tolist(), ends.tolist(), strict=True):
        yield table[row, start:end], slots[offset : offset + end - start]
        offset += end - start


def assign_req_to_token_pool_cpu(rows, table, starts, ends, slots, width):
    for table_span, flat_span in _spans(rows, table, starts, ends, slots):
        table_span.copy_(flat_span)


def assign_extend_cache_locs_cpu(rows, table, starts, ends, slots, width):
    for table_span, flat_span in _spans(rows, table, starts, ends, slots):
        flat_span.copy_(table_span)


def fill_accept_out_cache_loc_cpu(accept_index, slots, accepted_slots):
    accepted = accept_index[accept_index != NO_NODE]
    accepted_slots[: len(accepted)] = slots[accepted]


def copy_all_layer_kv_cache_cpu(addresses, slot_sizes, targets, sources):
    for address, size in zip(addresses.tolist(), slot_sizes.tolist(), strict=True):
        contents = [ctypes.string_at(address + source * size, size) for source in sources.tolist()]
        for target, content in zip(targets.tolist(), contents, strict=True):
            ctypes.memmove(address + target * size, content, size)


def _attend_to_drafts(original, backend, q, k, v, layer, batch, *args, **kwargs):
    """Let each node see the request's context and its own ancestors. `torch_native` knows only causal masks."""
    import torch

    def attend(queries, output, keys, values, table, rows, lengths, *_, scaling, enable_gqa, **__):
        nodes = batch.spec_info.draft_token_num
        masks = batch.spec_info.custom_mask.view(-1, nodes, nodes)
        for request, length in enumerate(lengths.tolist()):
            span = slice(request * nodes, (request + 1) * nodes)
            slots = table[rows[request], : length + nodes]
            mask = torch.nn.functional.pad(masks[request], (length, 0), value=True)
            by_head = [tensor.transpose(0, 1) for tensor in (queries[span], keys[slots], values[slots])]
            result = torch.nn.functional.scaled_dot_product_attention(
                *by_head, attn_mask=mask, scale=scaling, enable_gqa=enable_gqa
            )
            output[span] = result.transpose(0, 1)

    if not batch.forward_mode.is_target_verify():
        return original(backend, q, k, v, layer, batch, *args, **kwargs)
    backend._run_sdpa_forward_extend = attend
    try:
        return original(backend, q, k, v, layer, batch, *args, **kwargs)
    finally:
        del backend._run_sdpa_forward_extend


def install():
    if "NGRAM" not in sys.argv:
        return
    import sgl_kernel
    from sglang.srt.plugins.hook_registry import HookRegistry, HookType

    sys.modules["sgl_kernel.speculative"] = sgl_kernel
    for kernel in (
        reconstruct_indices_from_tree_mask,
        verify_tree_greedy_cpu,
        assign_req_to_token_pool_cpu,
        assign_extend_cache_locs_cpu,
        fill_accept_out_cache_loc_cpu,
        copy_all_layer_kv_cache_cpu,
    ):
        setattr(sgl_kernel, kernel.__name__, kernel)
    target = "sglang.srt.layers.attention.torch_native_backend.TorchNativeAttnBackend.forward_extend"
    HookRegistry.register(target, _attend_to_drafts, HookType.AROUND)

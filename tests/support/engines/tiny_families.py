"""Runs in SGLang's interpreter: `FAMILY LLAMA FOLDER` writes a tiny random model with that Llama's tokenizer."""

import shutil
import sys
from pathlib import Path

import torch
import transformers

SIZES = {
    "vocab_size": 512,
    "hidden_size": 64,
    "intermediate_size": 128,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 8192,
    "bos_token_id": 2,
    "eos_token_id": 1,
    "pad_token_id": 0,
}


def make_gemma3():
    """Every other layer has a sliding window."""
    layers = ["sliding_attention", "full_attention"] * 2
    window = {"sliding_window": 128, "head_dim": 16, "query_pre_attn_scalar": 16}
    config = transformers.Gemma3TextConfig(**SIZES, **window, layer_types=layers, initializer_range=0.1)
    model = transformers.Gemma3ForCausalLM(config)
    for layer in model.model.layers:  # or the token's own embedding wins, and the model repeats it whatever the KV
        layer.post_attention_layernorm.weight.data.fill_(8)
        layer.post_feedforward_layernorm.weight.data.fill_(16)
    return model


def make_lfm2():
    """Every other layer has recurrent state."""
    layers = ["conv", "full_attention"] * 2
    options = {"block_auto_adjust_ff_dim": False, "tie_word_embeddings": False, "initializer_range": 0.35}
    return transformers.Lfm2ForCausalLM(transformers.Lfm2Config(**SIZES, **options, layer_types=layers))


if __name__ == "__main__":
    family, llama, folder = sys.argv[1:]
    torch.manual_seed(1)
    {"gemma3": make_gemma3, "lfm2": make_lfm2}[family]().save_pretrained(folder)
    for file in Path(llama).glob("tokenizer*"):
        shutil.copy(file, folder)

"""Writes a Qwen2-Audio with one random layer, the same every time. It needs neither torch nor a download."""

import json

from tokenizers import Tokenizer

from tests.support.engines.tiny_model import CONTEXT, write_tokenizer
from tests.support.engines.tiny_vision_model import WIDTH, chat_template, write_weights

TOKENS = ["<|audio_bos|>", "<|AUDIO|>", "<|audio_eos|>"]
MEL_BINS = 80


def write_audio_model(out):
    """Write the model, and return the ids of its media tokens."""
    out.mkdir(parents=True)
    write_tokenizer(out)
    tokenizer = Tokenizer.from_file(str(out / "tokenizer.json"))
    tokenizer.add_special_tokens(TOKENS)
    tokenizer.save(str(out / "tokenizer.json"))
    language = {
        "model_type": "qwen2",
        "hidden_size": WIDTH,
        "intermediate_size": WIDTH,
        "vocab_size": tokenizer.get_vocab_size(),
        "num_hidden_layers": 1,
        "num_attention_heads": 4,
        "num_key_value_heads": 4,
        "max_position_embeddings": CONTEXT,
        "eos_token_id": tokenizer.token_to_id("<|end|>"),
    }
    files = {
        "config.json": {
            "architectures": ["Qwen2AudioForConditionalGeneration"],
            "model_type": "qwen2_audio",
            "dtype": "float32",
            "audio_token_index": tokenizer.token_to_id("<|AUDIO|>"),
            "text_config": language,
            "audio_config": {"d_model": WIDTH, "encoder_layers": 0, "num_mel_bins": MEL_BINS},
        },
        "preprocessor_config.json": {
            "feature_extractor_type": "WhisperFeatureExtractor",
            "processor_class": "Qwen2AudioProcessor",
            "feature_size": MEL_BINS,
        },
        "tokenizer_config.json": {
            **json.loads((out / "tokenizer_config.json").read_text()),
            "chat_template": chat_template(audio="".join(TOKENS)),
        },
    }
    for name, content in files.items():
        (out / name).write_text(json.dumps(content))
    (out / "chat_template.jinja").write_text(files["tokenizer_config.json"]["chat_template"])
    write_weights(out / "model.safetensors", _shapes(language["vocab_size"]))
    return list(map(tokenizer.token_to_id, TOKENS))


def _shapes(vocab):
    layer = "language_model.model.layers.0"
    with_bias = {
        "audio_tower.conv1": (WIDTH, MEL_BINS, 3),
        "audio_tower.conv2": (WIDTH, WIDTH, 3),
        "audio_tower.layer_norm": (WIDTH,),
        "multi_modal_projector.linear": (WIDTH, WIDTH),
        **{f"{layer}.self_attn.{name}_proj": (WIDTH, WIDTH) for name in "qkv"},
    }
    weights = {
        **with_bias,
        "audio_tower.embed_positions": (1500, WIDTH),
        "language_model.model.embed_tokens": (vocab, WIDTH),
        "language_model.model.norm": (WIDTH,),
        "language_model.lm_head": (vocab, WIDTH),
        **{f"{layer}.{name}_layernorm": (WIDTH,) for name in ("input", "post_attention")},
        **{f"{layer}.{name}_proj": (WIDTH, WIDTH) for name in ("self_attn.o", "mlp.gate", "mlp.up", "mlp.down")},
    }
    biases = {f"{name}.bias": (WIDTH,) for name in with_bias}
    return {f"{name}.weight": shape for name, shape in weights.items()} | biases

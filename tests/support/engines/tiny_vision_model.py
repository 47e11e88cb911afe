"""Writes a Qwen2.5-VL with two random layers, the same every time. It needs neither torch nor a download."""

import json
import math
import random
from array import array

from tokenizers import Tokenizer

from tests.support.engines.tiny_model import CONTEXT, write_tokenizer

WIDTH = 64
INNER = 128
MEDIA = {
    "vision_start_token_id": "<|vision_start|>",
    "vision_end_token_id": "<|vision_end|>",
    "image_token_id": "<|image_pad|>",
    "video_token_id": "<|video_pad|>",
}


def chat_template(**placeholders):
    """Return a template that shows these kinds of media."""
    media = "".join(f"{{% elif part['type'] == '{kind}' %}}{text}" for kind, text in placeholders.items())
    return (
        "{% for m in messages %}<|{{ m['role'] }}|>\n{% if m['content'] is string %}{{ m['content'] }}{% else %}"
        "{% for part in m['content'] %}{% if part['type'] == 'text' %}{{ part['text'] }}" + media + "{% endif %}"
        "{% endfor %}{% endif %}<|end|>\n{% endfor %}{% if add_generation_prompt %}<|assistant|>\n{% endif %}"
    )


def write_vision_model(out):
    """Write the model, and return the ids of its media tokens by their keys in config.json."""
    out.mkdir(parents=True)
    write_tokenizer(out)
    tokenizer = Tokenizer.from_file(str(out / "tokenizer.json"))
    tokenizer.add_special_tokens(list(MEDIA.values()))
    tokenizer.save(str(out / "tokenizer.json"))
    ids = {key: tokenizer.token_to_id(name) for key, name in MEDIA.items()}
    sizes = {"hidden_size": WIDTH, "intermediate_size": INNER}
    language = {
        **sizes,
        "vocab_size": tokenizer.get_vocab_size(),
        "num_hidden_layers": 2,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "max_position_embeddings": CONTEXT,
        "rope_parameters": {"rope_type": "default", "rope_theta": 10000.0, "mrope_section": [2, 3, 3]},
        "bos_token_id": tokenizer.token_to_id("<|bos|>"),
        "eos_token_id": tokenizer.token_to_id("<|end|>"),
    }
    files = {
        "config.json": {
            "architectures": ["Qwen2_5_VLForConditionalGeneration"],
            "model_type": "qwen2_5_vl",
            "dtype": "float32",
            "tie_word_embeddings": False,
            "text_config": language,
            "vision_config": {
                **sizes,
                "depth": 2,
                "num_heads": 4,
                "out_hidden_size": WIDTH,
                "fullatt_block_indexes": [1],
            },
            **ids,
        },
        "preprocessor_config.json": {
            "image_processor_type": "Qwen2VLImageProcessor",
            "processor_class": "Qwen2_5_VLProcessor",
            "min_pixels": 56 * 56,
            "max_pixels": 448 * 448,
        },
        "tokenizer_config.json": {
            **json.loads((out / "tokenizer_config.json").read_text()),
            "chat_template": chat_template(
                image="<|vision_start|><|image_pad|><|vision_end|>", video="<|vision_start|><|video_pad|><|vision_end|>"
            ),
        },
    }
    for name, content in files.items():
        (out / name).write_text(json.dumps(content))
    write_weights(out / "model.safetensors", _shapes(language["vocab_size"]))
    return ids


def _shapes(vocab):
    shapes = {"visual.patch_embed.proj.weight": (WIDTH, 3, 2, 14, 14)}

    def add(name, *shape, bias=False):
        shapes[f"{name}.weight"] = shape
        shapes.update({f"{name}.bias": shape[:1]} if bias else {})

    for number in range(2):
        block = f"visual.blocks.{number}"
        layer = f"model.layers.{number}"
        for name in (
            f"{block}.norm1",
            f"{block}.norm2",
            f"{layer}.input_layernorm",
            f"{layer}.post_attention_layernorm",
        ):
            add(name, WIDTH)
        for name, shape in {"gate": (INNER, WIDTH), "up": (INNER, WIDTH), "down": (WIDTH, INNER)}.items():
            add(f"{block}.mlp.{name}_proj", *shape, bias=True)
            add(f"{layer}.mlp.{name}_proj", *shape)
        add(f"{block}.attn.qkv", 3 * WIDTH, WIDTH, bias=True)
        add(f"{block}.attn.proj", WIDTH, WIDTH, bias=True)
        for name, rows in {"q": WIDTH, "k": WIDTH // 2, "v": WIDTH // 2, "o": WIDTH}.items():
            add(f"{layer}.self_attn.{name}_proj", rows, WIDTH, bias=name != "o")
    add("visual.merger.ln_q", WIDTH)
    add("visual.merger.mlp.0", 4 * WIDTH, 4 * WIDTH, bias=True)
    add("visual.merger.mlp.2", WIDTH, 4 * WIDTH, bias=True)
    add("model.embed_tokens", vocab, WIDTH)
    add("model.norm", WIDTH)
    add("lm_head", vocab, WIDTH)
    return shapes


def write_weights(path, shapes):
    """Write a safetensors file. The scale is wide, because with a narrow one the output repeats itself."""
    draw = random.Random(0)
    header = {}
    values = array("f")
    for name, shape in shapes.items():
        start = 4 * len(values)
        is_norm = len(shape) == 1 and name.endswith("weight")
        values.extend(1.0 if is_norm else draw.uniform(-0.6, 0.6) for _ in range(math.prod(shape)))
        header[name] = {"dtype": "F32", "shape": shape, "data_offsets": [start, 4 * len(values)]}
    head = json.dumps(header).encode()
    head += b" " * (-len(head) % 8)
    path.write_bytes(len(head).to_bytes(8, "little") + head + values.tobytes())

"""A model's identity, computed from its files: revision, tokenizer digest, vocabulary size and end tokens.

Two groups with the same revision and tokenizer digest may continue each other's streams, so a missing file is an error.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from infctl.adapters.hub_cache import find_config, list_missing_layers
from infctl.domain.engine.embedding import has_embedding_architecture
from infctl.domain.errors import StartFailed
from infctl.store.records.cluster import PromptAffixes
from infctl_daemon.engine import digests

# what SGLang takes from generation_config.json for chats, where a client says nothing
_SAMPLING_DEFAULTS = ("temperature", "top_p", "top_k", "min_p", "repetition_penalty")
_TEXT_CONFIGS = ("text_config", "llm_config", "language_config", "thinker_config")
_HEX = re.compile(r"[0-9a-f]{8,64}")

LEGACY_CHEAP_UP_TO = 4 * 2**30  # bytes that the legacy revision may read when nobody is known to need it
TOKENIZER_DEADLINE = 60.0  # seconds: its file may be on a slow network disk
_TOKENIZE = """
import json, sys
from tokenizers import Tokenizer
tokenizer = Tokenizer.from_file(sys.argv[1])
tokenizer.no_truncation()
tokenizer.no_padding()
ids = tokenizer.encode(sys.stdin.buffer.read().decode(), add_special_tokens=False).ids
print(json.dumps([ids, tokenizer.get_vocab_size()]))
"""


@dataclass(frozen=True, slots=True)
class ModelIdentity:
    """What an endpoint record says about its model. Lengths are in tokens.

    `revision` is the weight version that the engine was started with and reports: the content revision or the
    operator's label. The state file of a launch from 0.1.0 has the legacy revision there, and may lack `content` and
    `legacy`. `context_length` is only what config.json suggests. While the engine loads, its tokenizer adds to
    `eos_ids` and gives `prompt_affixes`. Neither enters a digest.
    """

    revision: str
    tokenizer: str
    tokenizer_digest: str
    vocab_size: int
    context_length: int
    eos_ids: tuple[int, ...]
    sampling_defaults: dict[str, float] = field(default_factory=dict)
    content: str = ""
    legacy: str = ""
    labelled: bool = False
    legacy_exact: bool = False  # the legacy revision covers the weights' bytes, so no fine-tune shares it
    prompt_affixes: PromptAffixes | None = None
    is_embedding: bool = False  # judging by its architecture
    dense_digest: str = ""  # of layers in subfolders, which no revision covers

    @property
    def published(self) -> str:
        """Return the revision that gateways and the pool's known answer go by."""
        return self.revision if self.labelled or not self.content else self.content

    def is_named(self, stated: str) -> bool:
        """Check a revision as an operator wrote it: empty, the label, or the beginning of either digest."""
        revisions = (self.published, self.legacy)
        if stated in ("", *revisions):
            return True
        return not _is_label(stated) and any(revision.startswith(stated) for revision in revisions)


def _is_label(stated: str) -> bool:
    return bool(stated) and _HEX.fullmatch(stated) is None


def _read_json(path: Path) -> dict[str, Any]:
    try:
        document = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise StartFailed(f"{path} cannot be read: {error}") from None
    return document if isinstance(document, dict) else {}


def _as_token_ids(value: Any) -> set[int]:
    if isinstance(value, bool) or value is None:
        return set()
    if isinstance(value, int):
        return {value}
    return {v for v in value if isinstance(v, int)} if isinstance(value, list) else set()


def _sampling_defaults(generation: dict[str, Any]) -> dict[str, float]:
    defaults = {name: generation.get(name) for name in _SAMPLING_DEFAULTS}
    return {
        name: value
        for name, value in defaults.items()
        if isinstance(value, int | float) and not isinstance(value, bool)
    }


def tokenizer_path(model: Path, stated: str) -> Path:
    path = Path(stated) if stated else model
    return path / "tokenizer.json" if path.is_dir() else path


def _text_configs(config: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the configuration, then the sections in which multimodal models keep that of their language model."""
    yield config
    for name in _TEXT_CONFIGS:
        if isinstance(config.get(name), dict):
            yield from _text_configs(config[name])


def _find_setting(config: dict[str, Any], name: str) -> Any:
    return next((section[name] for section in _text_configs(config) if section.get(name) is not None), None)


def identify(
    model_path: str,
    tokenizer: str = "",
    stated: str = "",
    context_length: int = 0,
    *,
    load_format: str = "",
    pins: Sequence[str] = (),
) -> ModelIdentity:
    """Read a model's identity. Blocking. Raises StartFailed.

    `stated` is the specification's revision: a hexadecimal one must begin one of the two digests, any other text is a
    label. For a large model without an index the legacy revision takes minutes, so it is computed only if
    `stated` or one of the other `pins` may be one. Otherwise the content revision stands in.
    """
    model = Path(model_path)
    if not find_config(model).is_file():
        problem = "has no config.json or params.json" if model.is_dir() else "does not exist"
        raise StartFailed(f"model path {model} {problem}", reason="ModelMissing")
    if missing := list_missing_layers(model):
        message = f"model path {model} lacks {', '.join(missing)}; copy them there, or its embeddings would be wrong"
        raise StartFailed(message, reason="ModelMissing")
    tokenizer_file = tokenizer_path(model, tokenizer)
    label = stated if _is_label(stated) else ""
    try:
        digest = digests.file_digest(tokenizer_file)
        content = digests.content_revision(model, load_format)
        dense_digest = digests.dense_digest(model)
        legacy_files = digests.legacy_reads(model)
        is_pinned = any(not _is_label(pin) and not content.startswith(pin) for pin in (stated, *pins))
        is_cheap = sum(path.stat().st_size for path in legacy_files) <= LEGACY_CHEAP_UP_TO
        legacy = label or (digests.legacy_revision(model) if is_pinned or is_cheap else content)
    except OSError as error:
        raise StartFailed(f"model files cannot be read: {error}", reason="ModelMissing") from None
    config = _read_json(find_config(model))
    generation = _read_json(model / "generation_config.json")
    identity = ModelIdentity(
        revision=label or content,
        tokenizer=str(tokenizer_file),
        tokenizer_digest=digest,
        vocab_size=int(_find_setting(config, "vocab_size") or _tokenize(str(tokenizer_file), "")[1]),
        context_length=context_length or int(_find_setting(config, "max_position_embeddings") or 0),
        eos_ids=tuple(
            sorted(_as_token_ids(_find_setting(config, "eos_token_id")) | _as_token_ids(generation.get("eos_token_id")))
        ),
        sampling_defaults=_sampling_defaults(generation),
        content=content,
        legacy=legacy,
        labelled=bool(label),
        legacy_exact=bool(legacy_files),
        is_embedding=has_embedding_architecture(config),
        dense_digest=dense_digest,
    )
    if not identity.is_named(stated):
        raise StartFailed(f"{model} is revision {content[:16]}, not {stated[:16]}", reason="WrongRevision")
    return identity


def encode(tokenizer: str, text: str) -> list[int]:
    """Return the token ids of a canary's prompt, never truncated or padded. Blocking. Raises StartFailed."""
    return _tokenize(tokenizer, text)[0]


def _tokenize(tokenizer: str, text: str) -> tuple[list[int], int]:
    """Return the ids of `text` and the vocabulary size. Runs in a child, so the library stays out of the daemon."""
    argv = [sys.executable, "-P", "-c", _TOKENIZE, tokenizer]
    try:
        process = subprocess.run(argv, input=text.encode(), capture_output=True, timeout=TOKENIZER_DEADLINE, check=True)
        ids, size = json.loads(process.stdout)
    except subprocess.TimeoutExpired:
        raise StartFailed(f"tokenizer {tokenizer} did not load within {TOKENIZER_DEADLINE:g} s") from None
    except subprocess.CalledProcessError as error:
        last_line = error.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise StartFailed(f"tokenizer {tokenizer} cannot be used: {last_line[:500]}") from None
    except (OSError, ValueError) as error:
        raise StartFailed(f"tokenizer {tokenizer} cannot be used: {error}") from None
    return [int(i) for i in ids], int(size)

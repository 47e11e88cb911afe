"""Revision, tokenizer digest and the rest of a model's identity, from its files."""

import hashlib
import json
import os
import re
from itertools import accumulate, pairwise
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from infctl.domain.errors import StartFailed
from infctl_daemon.engine import identity
from infctl_daemon.engine.digests import content_revision
from infctl_daemon.engine.identity import identify
from infctl_daemon.engine.sim.model import write_model


@pytest.fixture
def model(tmp_path: Path) -> Path:
    (tmp_path / "config.json").write_text(
        json.dumps({"vocab_size": 512, "max_position_embeddings": 4096, "eos_token_id": 1})
    )
    (tmp_path / "generation_config.json").write_text(json.dumps({"eos_token_id": [1, 7]}))
    (tmp_path / "tokenizer.json").write_text("{}")
    (tmp_path / "model.safetensors").write_bytes(b"weights")
    return tmp_path


def test_the_identity_holds_what_an_endpoint_says_about_its_model(model: Path) -> None:
    identified = identify(str(model))
    assert identified.revision == content_revision(model)
    assert len(identified.revision) == 64
    assert identified.tokenizer == str(model / "tokenizer.json")
    assert identified.tokenizer_digest == hashlib.sha256(b"{}").hexdigest()
    assert (identified.vocab_size, identified.context_length, identified.eos_ids) == (512, 4096, (1, 7))


def test_a_changed_weight_or_configuration_is_another_revision(model: Path) -> None:
    revisions = {content_revision(model)}
    (model / "model.safetensors").write_bytes(b"weightz")
    os.utime(model / "model.safetensors", ns=(1, 1))
    revisions.add(content_revision(model))
    (model / "config.json").write_text("{}")
    revisions.add(content_revision(model))
    assert len(revisions) == 3


def write_safetensors(path: Path, sizes: list[int]) -> list[int]:
    """Write a sparse file of tensors with these sizes; return where each begins, and the file's end."""
    ends = list(accumulate(sizes, initial=0))
    entries = {f"t{i}": {"dtype": "U8", "data_offsets": span} for i, span in enumerate(pairwise(ends))}
    header = json.dumps({"__metadata__": {"format": "pt"}, **entries}).encode()
    path.write_bytes(len(header).to_bytes(8, "little") + header)
    os.truncate(path, 8 + len(header) + ends[-1])
    return [8 + len(header) + end for end in ends]


def overwrite(path: Path, start: int, end: int) -> None:
    """Change bytes but neither the size nor the modification time, as `cp -p` of a fine-tune may."""
    before = path.stat()
    with open(path, "r+b") as file:
        file.seek(start)
        file.write(b"\1" * (end - start))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("tensor", [1, 2, 3])
def test_a_fine_tune_of_one_tensor_of_a_large_model_is_another_revision(model: Path, tensor: int) -> None:
    (model / "model.safetensors.index.json").write_text("{}")
    starts = write_safetensors(model / "model.safetensors", [2**31, 64, 5 * 2**20, 9000, 2**31])
    base = identify(str(model))
    margin = 8192 if tensor == 2 else 0  # unused rows at both ends of an embedding
    overwrite(model / "model.safetensors", starts[tensor] + margin, starts[tensor + 1] - margin)
    tuned = identify(str(model))
    assert tuned.revision != base.revision and tuned.legacy == base.legacy


@pytest.mark.parametrize("name", ["pytorch_model.bin", "model.gguf", "damaged.safetensors"])
def test_other_large_files_are_sampled_too(model: Path, name: str) -> None:
    (model / "model.safetensors").unlink()
    (model / name).touch()
    os.truncate(model / name, 2**33)
    base = identify(str(model)).revision
    overwrite(model / name, 2**32 + 12345, 2**32 + 12345 + 2**22)
    assert identify(str(model)).revision != base


def test_files_that_the_engine_does_not_load_make_no_difference(model: Path) -> None:
    before = content_revision(model)
    for name in ("README.md", "training_args.bin", "pytorch_model.bin", "pytorch_model.bin.index.json"):
        (model / name).write_text("{}")
    assert content_revision(model) == before


@pytest.mark.parametrize(("index", "pinned"), [(False, "102314462bd24e1c"), (True, "a6fb401b9bb5873a")])
def test_a_digest_pinned_under_the_first_release_still_verifies(
    model: Path, index: bool, pinned: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(identity, "LEGACY_CHEAP_UP_TO", 0)
    if index:
        (model / "model.safetensors.index.json").write_text("{}")
    identified = identify(str(model), stated=pinned)
    assert identified.legacy.startswith(pinned) and identified.published == content_revision(model)
    # without a pin it is computed only where that is quick
    assert identify(str(model)).legacy == (identified.legacy if index else identified.content)


def test_the_canarys_prompt_is_neither_truncated_nor_padded(tmp_path: Path) -> None:
    write_model(tmp_path)
    file = str(tmp_path / "tokenizer.json")
    text = "the lease holds the worker"
    whole = identity.encode(file, text)
    tokenizer = Tokenizer.from_file(file)
    tokenizer.enable_truncation(2)
    tokenizer.enable_padding(length=64)
    tokenizer.save(file)
    assert identity.encode(file, text) == whole and 2 < len(whole) < 64


def test_vocab_size_falls_back_to_tokenizer(tmp_path: Path) -> None:
    write_model(tmp_path)
    size = identify(str(tmp_path)).vocab_size
    (tmp_path / "config.json").write_text('{"text_config": {"model_type": "gemma3_text"}}')
    assert identify(str(tmp_path)).vocab_size == size


def test_the_same_files_elsewhere_are_the_same_model(model: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    copy = tmp_path_factory.mktemp("copy")
    for file in model.iterdir():
        (copy / file.name).write_bytes(file.read_bytes())
    assert identify(str(copy)).revision == identify(str(model)).revision


def test_a_stated_revision_must_begin_the_real_one_unless_it_is_a_label(model: Path) -> None:
    real = content_revision(model)
    assert identify(str(model), stated=real[:12]).revision == real
    assert identify(str(model), stated="release-3").revision == "release-3"
    with pytest.raises(StartFailed, match="not 00000000") as caught:
        identify(str(model), stated="0000000000")
    assert caught.value.reason == "WrongRevision"


def test_a_stated_context_length_wins_and_nested_configurations_are_read(model: Path) -> None:
    (model / "config.json").write_text(
        json.dumps({"text_config": {"vocab_size": 9, "max_position_embeddings": 77, "eos_token_id": 3}})
    )
    identified = identify(str(model))
    assert (identified.vocab_size, identified.context_length, identified.eos_ids) == (9, 77, (1, 3, 7))
    assert identify(str(model), context_length=50).context_length == 50


@pytest.mark.parametrize("missing", ["config.json", "tokenizer.json"])
def test_a_missing_file_is_an_error_with_its_name(model: Path, missing: str) -> None:
    (model / missing).unlink()
    with pytest.raises(StartFailed, match=missing) as caught:
        identify(str(model))
    assert caught.value.reason == "ModelMissing"


def test_a_missing_folder_is_an_error_with_its_path() -> None:
    with pytest.raises(StartFailed, match="/nonexistent/model does not exist"):
        identify("/nonexistent/model")


def test_numeric_sampling_defaults_are_read(model: Path) -> None:
    generation = {"eos_token_id": 7, "temperature": 0.6, "top_k": 20, "top_p": "0.9", "min_p": None, "do_sample": True}
    (model / "generation_config.json").write_text(json.dumps(generation))
    assert identify(str(model)).sampling_defaults == {"temperature": 0.6, "top_k": 20}


def test_a_tokenizer_that_cannot_be_used_is_named_with_the_reason(tmp_path: Path) -> None:
    bad = tmp_path / "tokenizer.json"
    bad.write_text("{}")
    with pytest.raises(StartFailed, match=re.escape(f"{bad} cannot be used: Exception: ")):
        identity.encode(str(bad), "text")
    with pytest.raises(StartFailed, match="cannot be used: Exception: No such file"):
        identity.encode(str(tmp_path / "none.json"), "text")

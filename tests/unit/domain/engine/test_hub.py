"""Parsing of Hugging Face ids, and selection of the files to download."""

import pytest

from infctl.domain.engine.hub import Repo, needed_files, repo_of, weight_files


@pytest.mark.parametrize(
    ("model_path", "arguments", "repo"),
    [
        ("Qwen/Qwen3-0.6B", [], Repo("Qwen/Qwen3-0.6B", "main")),
        ("a/b@refs/pr/3", [], Repo("a/b", "refs/pr/3")),
        ("a/b", ["--revision", "v2"], Repo("a/b", "v2")),
        ("a/b@v1", ["--revision=v2"], Repo("a/b", "v1")),
        *((path, [], None) for path in ("/a/b", "./b", "../b", "a", "a/b/c", "a/b@", "a/b@x/../y", "~/b")),
    ],
)
def test_ids(model_path: str, arguments: list[str], repo: Repo | None) -> None:
    assert repo_of(model_path, arguments) == repo


def test_one_copy_of_the_weights_is_selected() -> None:
    names = ["consolidated.safetensors", "model.safetensors", "pytorch_model.bin", "training_args.bin", "x/y.pt"]
    assert weight_files(names) == ["model.safetensors"]
    assert weight_files(names, "mistral") == weight_files(names[:1]) == ["consolidated.safetensors"]
    assert weight_files(names[2:]) == ["pytorch_model.bin"]
    assert weight_files(names[3:]) == []


def test_needed_files() -> None:
    needed = ["additional_chat_templates/tools.jinja", "config.json", "modeling.py", "tokenizer.model.v3", "w.gguf"]
    assert needed_files([*needed, "README.md", "logo.png", "original/params.json"]) == needed

"""LoRA adapters: loaded at start-up or later, listed with the model, and selected by `lora_path`.

An unloaded adapter is reloaded by the first request for it; an unknown one is rejected. An adapter's effect on the
output depends only on its name, so all engines of a fleet agree.
"""

from collections import OrderedDict
from pathlib import Path
from typing import Any


class LoraError(Exception):
    """An adapter that cannot be had; the text is SGLang's. `loaded` is shown where SGLang shows it."""

    def __init__(self, message: str, loaded: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.loaded = loaded


_DISABLED_MESSAGE = "LoRA is not enabled. Please set `--enable-lora` to enable LoRA."


class Adapters:
    """`paths` maps names to folders; at most `max_loaded` are loaded (None: no limit), the least used leaves first."""

    def __init__(self, enabled: bool, paths: dict[str, str], max_loaded: int | None) -> None:
        self.enabled = enabled
        self._max_loaded = max_loaded
        self._loaded: OrderedDict[str, str] = OrderedDict(paths)
        self._known_paths: dict[str, str] = dict(paths)

    @property
    def loaded(self) -> dict[str, str]:
        return dict(self._loaded)

    def load(self, name: str, path: str) -> None:
        """Raises `LoraError`."""
        if not self.enabled:
            raise LoraError(_DISABLED_MESSAGE)
        if name in self._loaded:
            raise LoraError(f"Failed to load LoRA adapter {name} because it is already loaded", self.loaded)
        if not (Path(path) / "adapter_config.json").is_file():
            raise LoraError(
                "Repo id must be in the form 'repo_name' or 'namespace/repo_name': "
                f"'{path}'. Use `repo_type` argument if needed.",
                self.loaded,
            )
        self._loaded[name] = self._known_paths[name] = path
        while self._max_loaded is not None and len(self._loaded) > self._max_loaded:
            self._loaded.popitem(last=False)

    def unload(self, name: str) -> None:
        """Raises `LoraError`."""
        if not self.enabled:
            raise LoraError(_DISABLED_MESSAGE)
        if name not in self._loaded:
            raise LoraError(f"LoRA with name {name} does not exist. Loaded LoRAs: o{_keys(self._loaded)}")
        del self._loaded[name]

    def resolve(self, name: str) -> None:
        """Makes sure that `name` is loaded; raises `LoraError`."""
        if not self.enabled:
            raise LoraError(
                f"LoRA adapter '{name}' was requested, but LoRA is not enabled. Please launch the server with "
                "--enable-lora flag and preload adapters using --lora-paths or /load_lora_adapter endpoint."
            )
        if name not in self._loaded:
            if name not in self._known_paths:
                raise LoraError(
                    f"Got LoRA adapter that has never been loaded: {name}\n"
                    f"All loaded adapters: {_keys(self._known_paths)}."
                )
            try:
                self.load(name, self._known_paths[name])
            except LoraError as error:
                raise LoraError(f"Failed to implicitly load LoRA adapter {name}: {error}") from error
        self._loaded.move_to_end(name)


def _keys(names: Any) -> str:
    return f"dict_keys({list(names)})"


def parse_paths(arguments: list[str]) -> dict[str, str]:
    """`name=folder` or `folder` of the command line (the folder is then the name)."""
    paths: dict[str, str] = {}
    for argument in arguments:
        name, equals, path = argument.partition("=")
        paths[name] = path if equals else argument
    return paths

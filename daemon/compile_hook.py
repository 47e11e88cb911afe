"""Building with `INFCTL_COMPILED=1`: what every token passes through is compiled by mypyc, from the same source.

The wheel is for one Python and one machine type then, and needs a C compiler while it is built; without the variable it
is as before. Modules with shapes for msgspec stay as they are: compiled classes have no annotations to show it.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

WANTED = "INFCTL_COMPILED"
HOT = (
    "answer",
    "attempt",
    "detok",
    "frames",
    "heard",
    "lane",
    "rounds",
    "sse",
    "stream",
    "surface_completion",
    "surface_generate",
    "upstream",
)  # not surface_chat: classes that are not compiled cannot inherit from one that is
SETUP = """\
import sys
from mypyc.build import mypycify
from setuptools import setup
sources, made = sys.argv.pop().split(), sys.argv.pop()
modules = mypycify(["--config-file=pyproject.toml", "--follow-imports=silent", *sources],
                   opt_level="3", debug_level="0", target_dir=made)
setup(name="infctl-compiled", ext_modules=modules, packages=[], py_modules=[])
"""


class CompileHook(BuildHookInterface[Any]):
    PLUGIN_NAME = "custom"

    @property
    def _made(self) -> Path:
        return Path(self.directory) / "compiled"

    def dependencies(self) -> list[str]:
        """What is installed for the build; the project's own requirements are there for mypy to look into."""
        if not os.environ.get(WANTED):
            return []
        return ["mypy>=2.5,<2.6", "setuptools>=77", "types-protobuf", "types-PyYAML", "types-psutil",
                *self.metadata.core.dependencies]  # fmt: skip

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if not os.environ.get(WANTED) or self.target_name != "wheel" or version == "editable":
            return
        root, made = Path(self.root), self._made
        shutil.rmtree(made, ignore_errors=True)  # of another Python, it may be
        sources = " ".join(f"daemon/infctl_daemon/gateway/{name}.py" for name in HOT)
        steps = ("build_ext", "--build-lib", str(made / "lib"), "--build-temp", str(made / "temp"))
        command = (sys.executable, "-c", SETUP, *steps, str(made / "c"), sources)
        subprocess.run(command, cwd=root, env={**os.environ, "MYPYPATH": "daemon"}, check=True, timeout=900)
        found = list((made / "lib").rglob("*.so"))
        if not found:
            raise RuntimeError("nothing was compiled")
        build_data["force_include"] |= {str(one): str(one.relative_to(made / "lib")) for one in found}
        build_data["pure_python"] = False
        build_data["infer_tag"] = True

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        if os.environ.get(WANTED):
            shutil.rmtree(self._made, ignore_errors=True)

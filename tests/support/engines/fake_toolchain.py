"""Stand-ins for what installing SGLang needs (its wheel and a CUDA toolkit), and for the installed package."""

import shutil
import zipfile
from pathlib import Path


def write_script(path: Path, body: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return path


def write_cuda(folder: Path, release: str = "13.0") -> Path:
    write_script(folder / "bin/nvcc", f"echo 'Cuda compilation tools, release {release}'")
    (folder / "lib64").mkdir()
    (folder / "lib64/libcudart.so").touch()
    return folder


def write_wheel(folder: Path, launch_server: str = "") -> None:
    info = "sglang-1.0.1.dist-info"
    with zipfile.ZipFile(folder / "sglang-1.0.1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("sglang/__init__.py", "")
        wheel.writestr("sglang/launch_server.py", launch_server)
        wheel.writestr(f"{info}/METADATA", "Metadata-Version: 2.1\nName: sglang\nVersion: 1.0.1\n")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


def install(folder: Path, number: str) -> None:
    """Put an SGLang of this version into the folder. It exits if it is imported."""
    for old in folder.glob("sglang*"):
        shutil.rmtree(old)
    (folder / "sglang").mkdir()
    (folder / "sglang" / "__init__.py").write_text("raise SystemExit('imported')")
    if number:
        info = folder / f"sglang-{number}.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Name: sglang\nVersion: {number}\n")

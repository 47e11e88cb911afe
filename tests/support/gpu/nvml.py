"""A stub NVML library, compiled once for each set of omitted symbols.

The library reads its results from a scenario file, which a test can replace while the library is in use.
"""

import functools
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from infctl_daemon.gpu.nvml.probes import FIELDS, code_name
from tests.support.needs import need

SOURCE = Path(__file__).parent / "nvml_stub" / "nvml_stub.c"
NAME = "libnvidia-ml.so.1"
_CODES = {code_name(code): code for code in range(1000)}
_FIRST_INSTANCE = 64  # the stand-in's GPUs from here on serve as MIG instances
# a report's field: the stand-in's word for it, and the calls that fail if it is missing (without `nvmlDevice`)
_REPLAYED = {
    "uuid": ("uuid", "GetUUID"),
    "name": ("name", "GetName"),
    "memory_total": ("total", "GetMemoryInfo GetMemoryInfo_v2"),
    "memory_used": ("used", "GetMemoryInfo GetMemoryInfo_v2"),
    "owners": ("", "GetComputeRunningProcesses_v3"),
    "ecc_mode": ("ecc_mode", "GetEccMode"),
    "rows_failed": ("", "GetRemappedRows"),
    "nvlinks": ("links", "GetNvLinkState"),
    "nvlinks_up": ("up", ""),
    "pcie_width": ("width", "GetCurrPcieLinkWidth"),
    "pcie_width_max": ("width_max", "GetMaxPcieLinkWidth"),
    "temperature": ("temperature", "GetTemperature GetTemperatureV"),
    "temperature_slowdown": ("slowdown", "GetTemperatureThreshold"),
    "power": ("power", "GetPowerUsage"),
    "utilization": ("utilization", "GetUtilizationRates"),
    "power_limit": ("power_limit", "GetEnforcedPowerLimit"),
    "clock_reasons": ("clocks", "GetCurrentClocksEventReasons"),
    "fabric_state": ("state", "GetGpuFabricInfo GetGpuFabricInfoV"),
    "fabric_status": ("status", ""),
    "fabric_health": ("mask", ""),
    "fabric_summary": ("summary", ""),
    "persistence": ("persistence", "GetPersistenceMode"),
    "mig": ("mig", "GetMigMode"),
    "numa": ("numa", "GetNumaNodeId"),
    "inforom": ("", "ValidateInforom"),
}


@functools.cache
def _folder() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="infctl-nvml-")


@functools.cache
def library(*without: str) -> Path:
    """The built library, lacking the symbols `without`; the test is skipped where there is no C compiler."""
    compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang") or ""
    need("" if compiler else "no C compiler for the stand-in of NVML (apt package gcc)")
    out = Path(_folder().name) / ("-".join(without) or "whole") / NAME
    out.parent.mkdir()
    left_out = [f"-D{name}=left_out_{number}" for number, name in enumerate(without)]
    flags = ["-O1", "-shared", "-fPIC", f"-Wl,-soname,{NAME}", "-pthread", *left_out]
    subprocess.run([compiler, *flags, "-o", str(out), str(SOURCE)], check=True, timeout=60)
    return out


class Scenario:
    """What the stand-in says. Every call takes effect at once."""

    def __init__(self, folder: Path, *, count: int = 8) -> None:
        self.path = folder / "nvml-scenario"
        self._settings: dict[str, str] = {"count": str(count)}
        self._gpus: dict[tuple[int, str], str] = {}
        self._events: list[str] = []
        self._extra_lines: list[str] = []
        self._instances = _FIRST_INSTANCE
        self._write()

    @property
    def env(self) -> dict[str, str]:
        return {"INFCTL_NVML_STUB": str(self.path)}

    def configure(self, **settings: str | int) -> None:
        """`count`, `driver`, `init` (a return code), `notsupported`, `wait` (a return code), `early`, `poll` (ms)."""
        self._settings |= {name: str(value) for name, value in settings.items()}
        self._write()

    def returns(self, function: str, code: int) -> None:
        self.configure(**{f"ret {function}": code})

    def sleeps(self, function: str, seconds: float) -> None:
        self.configure(**{f"sleep {function}": round(seconds * 1000)})

    def forget(self, *settings: str) -> None:
        """Take back what `configure` (by its word), `returns` or `sleeps` (by the function) said."""
        self._settings = {
            key: value for key, value in self._settings.items() if not {key, key.split()[-1]} & set(settings)
        }
        self._write()

    def gpu(self, index: int, **facts: str | int) -> None:
        """`ret` (of every call), `action`, `action_ret`, `rows`, `ecc`, `owner`, … as the stand-in names them."""
        self._gpus |= {(index, key): str(value) for key, value in facts.items()}
        self._write()

    def field(self, index: int, number: int, value: int = 0, code: int = 0) -> None:
        self._extra_lines.append(f"gpu {index} field {number} {code} {value}")
        self._write()

    def instance(self, index: int, uuid: str, **facts: str | int) -> int:
        """Add a MIG instance to a GPU, and return the index by which `gpu` changes it."""
        instance_index = self._instances
        self._instances = self._instances + 1
        self._extra_lines.append(f"gpu {index} instance {instance_index}")
        self.gpu(index, mig=1)
        self.gpu(instance_index, **{"uuid": uuid, "used": 0, **facts})
        return instance_index

    def replay(self, report: dict[str, Any]) -> None:
        """Answer as the driver did in a report of `infctl node doctor --report`."""
        nvml = report["raw"]["nvml"]
        for gpu in nvml["gpus"]:
            self._replay(gpu["index"], gpu)
            for part in gpu["mig_instances"] or ():
                missing = {name: "NO_PERMISSION" for name, value in part.items() if value is None}
                self._replay(self.instance(gpu["index"], part["uuid"]), part | {"missing": missing})
        self.configure(count=len(nvml["gpus"]), driver=nvml["driver"], library=nvml["library"], init=nvml["error"])

    def _replay(self, index: int, gpu: dict[str, Any]) -> None:
        codes = {name: _CODES.get(reason, 999) for name, reason in gpu["missing"].items()}
        lines = [f"pci {gpu['pci']}.0"] if gpu.get("pci") else [f"ret {gpu.get('error', 0)}"]
        for name, (key, calls) in _REPLAYED.items():
            code = codes.get(name) or (gpu.get("error") if name not in ("uuid", "name") else 0)
            if code:
                lines += [f"fail nvmlDevice{call} {code}" for call in calls.split()]
            elif key and (value := gpu.get(name)) is not None:
                lines.append(f"{key} {value if isinstance(value, str) else int(value)}")
        for owner in gpu.get("owners") or ():
            lines.append(f"owner {owner['pid']} {2**64 - 1 if owner['memory'] is None else owner['memory']}")
        rows = (int(gpu.get(f"rows_{name}") or 0) for name in ("corrected", "uncorrected", "pending", "failed"))
        lines += [f"rows {' '.join(map(str, rows))}", f"inforom {14 if gpu.get('inforom') is False else 0}"]
        for probe in FIELDS:
            first, *others = (field_id for field_id in probe.ids if isinstance(field_id, int))
            code = codes.get(probe.field, 0)
            lines += [f"field {first} {code} {int(gpu.get(probe.field) or 0)}", *(f"field {n} 3 0" for n in others)]
        self._extra_lines += [f"gpu {index} {line}" for line in lines]

    def event(self, index: int, kind: int, data: int, times: int = 1) -> None:
        self._events.append(f"event {index} {kind} {data} {times}")
        self._write()

    def _write(self) -> None:
        lines = [f"{name} {value}" for name, value in self._settings.items()]
        lines += [f"gpu {index} {key} {value}" for (index, key), value in self._gpus.items()]
        temporary = self.path.with_suffix(".new")
        temporary.write_text("\n".join([*lines, *self._extra_lines, *self._events, ""]))
        os.replace(temporary, self.path)

"""Loads the built-in catalogue of Xids and SXids from the versioned CSV files in `data/xid`."""

import csv
import json
from collections.abc import Iterator
from functools import lru_cache
from importlib.resources import files

from infctl.domain.gpu.kernel.line import Severity
from infctl.domain.gpu.types import FaultClass
from infctl.domain.gpu.xid.decode import Catalogue, Rule
from infctl.domain.gpu.xid.meaning import XidMeaning
from infctl.domain.gpu.xid.nvlink import NvlinkRow

__all__ = ["Catalogue", "Rule", "load"]

_FOLDER = files("infctl.config").joinpath("data", "xid")


@lru_cache(maxsize=1)
def load() -> Catalogue:
    metadata = json.loads(_read_text("catalogue.json"))
    xids = {int(row["number"]): _parse_xid(row) for row in _read_rows("xid.csv")}
    sxids = {int(row["number"]): _parse_sxid(row) for row in _read_rows("sxid.csv")}
    nvlink5 = tuple(_parse_nvlink(row) for row in _read_rows("nvlink5.csv"))
    return Catalogue(str(metadata["version"]), metadata["sources"], xids, sxids, nvlink5)


def _read_text(name: str) -> str:
    return _FOLDER.joinpath(name).read_text(encoding="utf-8")


def _read_rows(name: str) -> Iterator[dict[str, str]]:
    return iter(csv.DictReader(_read_text(name).splitlines()))


def _parse_xid(row: dict[str, str]) -> XidMeaning:
    return XidMeaning(
        number=int(row["number"]),
        name=row["name"],
        fault_class=FaultClass(row["class"]),
        follow_driver=row["follow"] == "y",
        derived=row["derived"] == "y",
        category=row["category"],
        advice=row["advice"],
        source=row["source"],
    )


def _parse_sxid(row: dict[str, str]) -> XidMeaning:
    return XidMeaning(
        number=int(row["number"]),
        name=row["name"],
        fault_class=FaultClass(row["class"]),
        switch=True,
        category=row["category"],
        advice=row["advice"],
        source=row["source"],
    )


def _parse_nvlink(row: dict[str, str]) -> NvlinkRow:
    return NvlinkRow(
        number=int(row["number"]),
        units=tuple(row["units"].split("/")),
        subcode=int(row["subcode"]),
        old=_parse_bits(row["old"]),
        new=_parse_bits(row["new"]),
        status=int(row["status"], 16),
        severity=Severity(row["severity"]),
        fault_class=FaultClass(row["class"]),
        follow_driver=row["follow"] == "y",
        advice=row["advice"],
    )


def _parse_bits(text: str) -> tuple[int, int]:
    """Parse `0xc2/10`, meaning that the lowest ten bits are 0xc2."""
    value, _, bits = text.partition("/")
    return int(value, 16), int(bits)

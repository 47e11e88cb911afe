"""Kernel logs as people save and paste them: each form gives the same faults, or is refused by name."""

import base64
import bz2
import gzip
import io
import json
import lzma
import tarfile

import pytest

from infctl.adapters.saved_kernel_log import SavedKernelLog
from infctl.client.diagnose.xid_log import read_log
from infctl.domain.errors import UsageError

LOG = (
    "[ 12.5] r8169 0000:02:00.0 eth0: RTL8168h/8111h, XID 541, IRQ 128\n"
    "[ 20.0] NVRM: Xid (PCI:0000:12:00): 48, pid=7, name=é, An uncorrectable double bit error\n"
    "[ 21.0] NVRM: Xid (PCI:0000:13:00): 95, pid=7, name=x, Uncontained: FBHUB. RST: Yes, D-RST: No\n"
)
COLOURED = LOG.replace("NVRM: ", "\x1b[0m\x1b[33mNVRM: \x1b[0m\x1b[1m").replace("Xid", "\x1b[01;31m\x1b[KXi\x1b[md")
ENCODINGS = ("utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be", "cp1252")
FORMS = {
    **{name: LOG.encode(name) for name in ENCODINGS},
    **{module.__name__: module.compress(LOG.encode()) for module in (gzip, bz2, lzma)},
    "gzip of coloured UTF-16": gzip.compress(COLOURED.encode("utf-16")),
    "UTF-16 appended": b"[ 1.0] a first line\n" + LOG.encode("utf-16"),
    "UTF-8 appended": "a line\n".encode("utf-16") + LOG.encode(),
    "broken bytes": b"\xff\xc3 usb\n" + LOG.encode().replace(b"error", b"err\xf0r"),
    "NULs after a crash": b"\0" * 4096 + LOG.encode(),
    "coloured": COLOURED,
    "cat -v": COLOURED.replace("\x1b", "^["),
    "rsyslog": COLOURED.replace("\x1b", "#033"),
    "CRLF": LOG.replace("\n", "\r\n"),
    "CR": LOG.replace("\n", "\r"),
    "no line ends": LOG.replace("\n", " "),
    "no-break spaces": LOG.replace(" ", "\xa0"),
    "no-break spaces in cp1252": LOG.replace(" ", "\xa0").encode("cp1252"),
    "tabs": LOG.replace(" ", "\t"),
    "double spaces": LOG.replace(" ", "  "),
    "HTML": LOG.replace(" ", "&nbsp;"),
    "lower case": LOG.lower(),
    "quoted": LOG.replace("[ ", "> [ "),
    "grep -o": LOG.replace("NVRM: ", ""),
    "journal JSON": "".join(json.dumps({"MESSAGE": line[8:]}) + "\n" for line in LOG.splitlines()),
}


def read(data):
    log = SavedKernelLog(io.BytesIO(data if isinstance(data, bytes) else data.encode()), "the log")
    return list(read_log(log)), log.warning


@pytest.mark.parametrize("form", FORMS)
def test_every_form_gives_the_same_faults(form):
    entries, warning = read(FORMS[form])
    assert [(entry.line.pci, entry.line.xid, entry.line.pid) for entry in entries] == [
        ("00000000:12:00", 48, 7),
        ("00000000:13:00", 95, 7),
    ]
    assert warning == ""


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("log", [LOG, FORMS["journal JSON"]], ids=["dmesg", "journal JSON"])
def test_a_log_saved_on_windows_gives_the_same_entries(log, encoding):
    faults = log.partition("\n")[2].replace("é", "e")
    assert read(faults.replace("\n", "\r\n").encode(encoding)) == read(faults)


def tar():
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w:gz") as archive:
        archive.addfile(tarfile.TarInfo("kern.log"))
    return out.getvalue()


@pytest.mark.parametrize(
    ("data", "name"),
    [
        (b"\x28\xb5\x2f\xfd" + bytes(40), "zstd"),
        (b"PK\x03\x04" + bytes(40), "zip"),
        (b"LPKSHHRH" + bytes(40), "binary journal"),
        (tar(), "tar"),
        (gzip.compress(LOG.encode())[:-20], "gzip data is damaged"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_other_files_are_refused_by_name(data, name):
    with pytest.raises(UsageError, match=name):
        read(data)


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ("[ 1.0] NVRM: Xid (PCI:0000:12:00):\n 79, GPU has\n", "line 1 mentions a GPU fault"),
        ("a line\nthe monitor reported Xid 79\n", "line 2 mentions a GPU fault"),
        (base64.encodebytes(LOG.encode()), "no readable text"),
        (b"a line\n" + bytes(range(256)), "binary data"),
        ("dmesg: read kernel buffer failed: Operation not permitted\n", "could not be read"),
    ],
    ids=["wrapped", "retold", "base64", "binary", "dmesg failed"],
)
def test_unreadable_log_gives_a_warning(data, words):
    assert words in read(data)[1]


@pytest.mark.parametrize("columns", ["XC0 i0", "XC 0 i 0", "XC0    i0", ""])
def test_nvlink_columns_may_be_spaced_in_any_way(columns):
    (entry,), _ = read(f"NVRM: Xid (PCI:0000:4b:00): 149, NETIR_LINK_EVT Fatal {columns} Link 07 [0x0000000a]")
    assert (entry.line.unit, entry.line.severity, entry.line.link) == ("NETIR_LINK_EVT", "fatal", 7)
    assert entry.meaning.fault_class.kills


def test_a_reset_request_inside_a_sentence_names_its_gpu():
    (entry,), _ = read(
        "NVRM: Rate limiting error prints for GPU at PCI:0000:3b:00 (1 of 30).  The GPU needs to be reset."
    )
    assert (entry.line.kind, entry.line.pci, entry.meaning.fault_class) == ("reset_hint", "00000000:3b:00", "reset")

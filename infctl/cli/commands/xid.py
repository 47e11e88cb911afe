"""`infctl xid`: explain NVIDIA driver error codes. Needs neither a cluster nor a GPU."""

import sys
from contextlib import AbstractContextManager, nullcontext
from typing import Annotated, Any, BinaryIO
lazy import json

import typer

from infctl.cli import io
from infctl.cli.options import TableFormat, check_output
from infctl.cli.tree import LazyGroup, leaf
from infctl.domain.errors import NotFound, PermissionDenied, UsageError
lazy from infctl.adapters.saved_kernel_log import SavedKernelLog
lazy from infctl.cli.output.data import print_json, print_yaml
lazy from infctl.cli.output.table import print_cells
lazy from infctl.client.diagnose.xid import explain as look_up
lazy from infctl.client.diagnose.xid_log import LogEntry, Summary, SummaryRow, read_log
lazy from infctl.view.gpu.xid import line_document, xid_document
lazy from infctl.view.wrap import hang

HELP = "Explain NVIDIA driver error codes (Xid, SXid)."

EXPLAIN = """Explain an Xid and how infctl handles it.

\b
Examples:
  infctl xid explain 79
  infctl xid explain 12028 --sxid
  infctl xid explain sxid-12028 -o json
"""

PARSE = """Find and explain GPU errors in a kernel log.

Accepts the output of dmesg or journalctl -k, or raw /dev/kmsg records, also coloured, in UTF-16, or compressed with
gzip, bzip2 or xz. The table merges repeated errors into one row; JSON output streams one document per matching line.
Exit code 2: the log, or a line that may report a fault, cannot be read.

\b
Examples:
  dmesg | infctl xid parse
  journalctl -k -b | infctl xid parse -o json
  infctl xid parse kernel.log
"""

SYNONYMS = {"show": "explain", "describe": "explain", "get": "explain", "read": "parse", "decode": "explain"}
_SHOWN_PIDS = 3


def command() -> Any:
    return LazyGroup(
        "xid",
        help=HELP,
        synonyms=SYNONYMS,
        sections={
            "Commands": {
                "explain": ("Explain an error code.", lambda: leaf("explain", explain, EXPLAIN)),
                "parse": ("Find GPU errors in a kernel log.", lambda: leaf("parse", parse, PARSE)),
            }
        },
    )


def explain(
    number: Annotated[str, typer.Argument(metavar="NUMBER", show_default=False)],
    sxid: Annotated[bool, typer.Option("--sxid", help="The number is an NVSwitch SXid.")] = False,
    output: TableFormat = "table",
) -> None:
    check_output(output, "table", "json", "yaml")
    catalogue, meaning = look_up(number, sxid=sxid)
    document = xid_document(catalogue, meaning)
    if output == "table":
        _print_explanation(document)
        return
    (print_json if output == "json" else print_yaml)(document)


def parse(
    file: Annotated[str, typer.Argument(metavar="[FILE]", show_default=False)] = "-",
    output: Annotated[str, typer.Option("-o", "--output", metavar="table|json", help="Output format.")] = "table",
) -> None:
    check_output(output, "table", "json")
    summary = Summary()
    name = "the input" if file == "-" else file
    try:
        with _open(file) as stream:
            log = SavedKernelLog(stream, name)
            for entry in read_log(log):
                summary.add(entry)
                if output == "json":
                    _print_line(entry)
    finally:  # what precedes the damage in a compressed file still counts
        if summary.rows and output == "table":
            _print_summary(summary)
    if log.warning and not summary.rows:
        raise UsageError(f"cannot check {name}: {log.warning}", hint="save it again: sudo dmesg > kernel.log")
    if log.warning:
        io.err(f"warning: the result may be incomplete: {io.printable(log.warning)}")
    elif log.empty:
        io.err("the log is empty, so nothing was checked; dmesg may need root")
    elif not summary.rows:
        io.err("no GPU errors found in the log")


def _open(file: str) -> AbstractContextManager[BinaryIO]:
    """Open the log. Raises UsageError if stdin is a terminal, or a typed error if the file is unreadable."""
    if file == "-":
        if io.is_tty(sys.stdin):
            raise UsageError("no log to read: pass a file or pipe one in", hint="dmesg | infctl xid parse")
        return nullcontext(sys.stdin.buffer)
    try:
        return open(file, "rb")
    except PermissionError:
        raise PermissionDenied(
            f"cannot read {file}: permission denied", hint="dmesg and /dev/kmsg may need root"
        ) from None
    except FileNotFoundError:
        raise NotFound(f"{file}: no such file", reason="NoFile") from None
    except OSError as error:
        raise UsageError(f"cannot read {file}: {error.strerror}") from None


def _print_line(entry: LogEntry) -> None:
    """Print one document and flush it, because the log may still be growing."""
    io.out(json.dumps(line_document(entry.number, entry.time, entry.line, entry.meaning), ensure_ascii=False))
    io.flush()


def _print_explanation(document: dict[str, Any]) -> None:
    io.out(io.paint(f"{'SXid' if document['switch'] else 'Xid'} {document['number']}: {document['name']}", "bold"))
    driver = "its recovery action takes precedence; the class above applies if it reports none"
    facts = [
        ("Class", f"{document['class']}: {_CLASSES[document['class']]}"),
        ("Driver", driver if document["followDriver"] else ""),
        ("Derived", "almost always caused by another fault" if document["derived"] else ""),
        ("What to do", document["advice"]),
        ("Sources", ", ".join(document["sources"])),
        ("Catalogue", document["catalogueVersion"]),
    ]
    for label, text in facts:
        if text:
            for line in hang(f"  {label:<11} ", text, " " * 14, io.width()):
                io.out(line)
    if document["nvlinkEvents"]:
        io.out()
        rows = [
            [
                "/".join(event["units"]),
                str(event["subcode"]),
                event["status"],
                event["severity"],
                event["class"],
                event["advice"],
            ]
            for event in document["nvlinkEvents"]
        ]
        print_cells(["UNIT", "SUBCODE", "STATUS", "SEVERITY", "CLASS", "WHAT TO DO"], rows, headers=True, flex=True)


_CLASSES = {
    "ignore": "ignored",
    "info": "counted and reported",
    "unknown": "recorded with a warning",
    "app": "the workload of the named process is restarted; the GPU stays in service",
    "drain_reset": "the GPU is drained, then needs a reset",
    "hw": "the GPU is drained, then needs a hardware inspection",
    "reset": "workloads on the GPU are stopped; it needs a reset",
    "reboot": "workloads on the GPU are stopped; the node needs a reboot",
}


def _print_summary(summary: Summary) -> None:
    rows = list(summary.rows.values())
    timed = any(row.first.time for row in rows)
    titles = [*(["FIRST"] if timed else []), "GPU", "XID", "CLASS", "COUNT", "PID", "WHAT IT MEANS"]
    cells = [[*([row.first.time or "-"] if timed else []), *_cells(row)] for row in rows]
    print_cells(titles, cells, headers=True, right={titles.index("COUNT")}, flex=True)
    io.out()
    lines = f"{summary.lines} line{'s' if summary.lines != 1 else ''}"
    gpus = f"{summary.gpus} GPU{'s' if summary.gpus != 1 else ''}"
    io.out(f"{lines} on {gpus}; the most severe class is {summary.worst}: {_CLASSES[summary.worst]}")
    if summary.left_out:
        io.err(f"{summary.left_out} lines omitted: the table is limited to {len(rows)} rows")


def _cells(row: SummaryRow) -> list[str]:
    line = row.first.line
    meaning = row.first.meaning
    number = "-" if line.xid is None else f"{'SXid ' if meaning.switch else ''}{line.xid}"
    pids = ",".join(map(str, list(row.pids)[:_SHOWN_PIDS]))
    omitted_pids = len(row.pids) - _SHOWN_PIDS
    gpu = line.pci or (f"GPU{line.instance}" if line.instance is not None else "-")
    return [
        gpu,
        number,
        meaning.fault_class,
        str(row.count),
        f"{pids},+{omitted_pids}" if omitted_pids > 0 else pids or "-",
        f"{meaning.name}; {meaning.advice}",
    ]

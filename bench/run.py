"""Runs one benchmark and prints its report: `python -m bench.run NAME [--quick] [--json]`.

Figures never affect the exit code. `all` exits with 1 if a benchmark no longer matches the source.
"""

import asyncio
import importlib
import json
import sys
from typing import Any

from bench import MODULES
from bench.harness.report import plain

USAGE = """\
usage: python -m bench.run NAME [--quick] [--json] [OPTIONS]

  --quick  run briefly, only to check that the benchmark works
  --json   print the report as one JSON object
  --help   after NAME: describe that benchmark and its options
"""


def main(argv: list[str]) -> int:
    names = [a for a in argv if not a.startswith("-")]
    if not names or names[0] not in MODULES:
        print(f"{USAGE}\nbenchmarks: {', '.join(MODULES)}", file=sys.stderr)
        return 0 if argv in ([], ["--help"], ["-h"]) else 2
    module = importlib.import_module(MODULES[names[0]])
    if "--help" in argv or "-h" in argv:
        print(module.__doc__)
        return 0
    report: dict[str, Any] = asyncio.run(module.run(argv, quick="--quick" in argv))
    if "--json" in argv:
        print(json.dumps(report))
    elif hasattr(module, "table"):
        print(module.table(report))
    else:
        print(plain(report))
    return int(hasattr(module, "failed") and module.failed(report))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

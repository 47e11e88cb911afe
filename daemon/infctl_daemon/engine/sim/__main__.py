"""`python -m infctl_daemon.engine.sim --model-path DIR …`: forks the tree first, then serves."""

import asyncio
import logging
import os
import sys

from infctl_daemon.engine.sim.argv import parse
from infctl_daemon.engine.sim.tree import Tree
from infctl_daemon.runtime.memory import skip_ca_bundle


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="[%(asctime)s] %(message)s", stream=sys.stderr)
    options = parse(sys.argv[1:])
    if options.fail_start_if and os.path.exists(options.fail_start_if):
        raise ModuleNotFoundError("No module named 'sgl_kernel'")
    tree = Tree(options)
    tree.start()
    # only after the forks: these load threads and a lot of memory
    if 0 in tree.options.ranks:
        with skip_ca_bundle():
            from infctl_daemon.engine.sim.serve import serve as follow
    else:
        from infctl_daemon.engine.sim.member import follow
    asyncio.run(follow(tree))


if __name__ == "__main__":
    main()

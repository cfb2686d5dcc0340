"""Run one short script on several nodes at once. The inventory costs one command for each node, not for each pod."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence

from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import DrkitError

_log = logging.getLogger(__name__)

_DEADLINE_SECONDS = 60.0
_MAX_WORKERS = 8


def ask_nodes(nodes: Iterable[Node], script: str, arguments: Sequence[str]) -> dict[str, str]:
    """Return the script's output by the name of the node. A node on which it fails is left out."""

    def ask(node: Node) -> tuple[str, str | None]:
        try:
            result = node.run(["sh", "-c", script, "sh", *arguments], deadline=_DEADLINE_SECONDS)
        except (DrkitError, process.DeadlineExceeded) as error:
            process.check_interrupt()
            _log.info("taking the inventory without the node %s: %s", node.name, error)
            return node.name, None

        return node.name, result.stdout.decode(errors="replace") if result.status == 0 else None

    with process.thread_pool(_MAX_WORKERS, "inventory") as pool:
        outputs = list(pool.map(ask, nodes))

    return {name: output for name, output in outputs if output is not None}

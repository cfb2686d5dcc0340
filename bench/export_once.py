"""``python -m bench.export_once KUBECONFIG FILE``: export all objects in a measurable process."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

from drkit.cluster.kube.client import connect
from drkit.cluster.kube.kubeconfig import ApiAccess, load_kubeconfig
from drkit.common.errors import DrkitError
from drkit.sources.objects.source import ManifestsSource

_BLOCK_BYTES = 256 * 1024


def export(access: ApiAccess, into: Path) -> dict[str, Any]:
    """Export all objects to a file and return the details for the descriptor.

    Raises:
        DrkitError: the export is incomplete.
    """
    with ManifestsSource(connect(access)).open() as stream, into.open("wb") as file:
        while block := os.read(stream.fileno(), _BLOCK_BYTES):
            file.write(block)
        stream.finish()
        details = stream.details()

    if details["unreadable"]:
        raise DrkitError(f"the export is incomplete: {details['unreadable']}")
    return details


def main() -> None:
    """Export the objects and print their number."""
    kubeconfig, archive_file = map(Path, sys.argv[1:])
    details = export(load_kubeconfig(kubeconfig), archive_file)
    print(sum(kind["listed"] for kind in details["kinds"].values()))


if __name__ == "__main__":
    main()

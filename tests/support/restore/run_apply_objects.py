"""Apply exported objects in a separate process that a test can kill.

Usage: ``python -m tests.support.restore.run_apply_objects KUBECONFIG DIRECTORY``

The directory contains ``archive`` and ``details.json``.
"""

from __future__ import annotations

import sys
from pathlib import Path

from drkit.cluster.kube.client import connect
from drkit.cluster.kube.kubeconfig import load_kubeconfig
from drkit.cluster.kube.transport import BULK_LIMITS
from drkit.sources.objects import read_export
from drkit.sources.objects.details import ExportDetails
from drkit.sources.objects.restore.apply import apply
from drkit.sources.objects.restore.selection import spool_objects


def _print_progress(done: int, _: int) -> None:
    sys.stdout.write(f"{done}\n")
    sys.stdout.flush()


def main() -> None:
    """Apply the objects, printing the running count after each one."""
    api = connect(load_kubeconfig(Path(sys.argv[1])), BULK_LIMITS)
    directory = Path(sys.argv[2])
    details = ExportDetails.model_validate_json((directory / "details.json").read_text())
    with (
        (directory / "archive").open("rb") as archive,
        spool_objects(read_export.read_raw_objects(archive.read, details)) as objects,
    ):
        apply(api, objects, progress=_print_progress)


if __name__ == "__main__":
    main()

"""``python -m bench.apply_once KUBECONFIG ARCHIVE DETAILS``: apply an export in a measurable process."""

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


def main() -> None:
    """Apply the objects and print their number."""
    kubeconfig, archive_file, details_file = map(Path, sys.argv[1:])
    api = connect(load_kubeconfig(kubeconfig), BULK_LIMITS)
    details = ExportDetails.model_validate_json(details_file.read_text(encoding="utf-8"))

    with (
        archive_file.open("rb") as archive,
        spool_objects(read_export.read_raw_objects(archive.read, details)) as objects,
    ):
        print(apply(api, objects).applied)


if __name__ == "__main__":
    main()

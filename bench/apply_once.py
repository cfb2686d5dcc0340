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
    api = connect(load_kubeconfig(Path(sys.argv[1])), BULK_LIMITS)
    details = ExportDetails.model_validate_json(Path(sys.argv[3]).read_text(encoding="utf-8"))
    with (
        Path(sys.argv[2]).open("rb") as archive,
        spool_objects(read_export.read_raw_objects(archive.read, details)) as objects,
    ):
        print(apply(api, objects).applied)


if __name__ == "__main__":
    main()

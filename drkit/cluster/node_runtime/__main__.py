"""``python -m drkit.cluster.node_runtime DIRECTORY [MACHINE…]``: put the archive for each architecture there."""

import sys
from pathlib import Path

from drkit.cluster.node_runtime.archive import ARCHITECTURES, find_archive, write_archive
from drkit.common.errors import DrkitError


def main(directory: str, *machines: str) -> None:
    """Assemble the archives that the directory does not have yet."""
    for machine in machines or ARCHITECTURES:
        architecture = ARCHITECTURES[machine]
        if find_archive(Path(directory), architecture) is None:
            write_archive(Path(directory), architecture)


if __name__ == "__main__":
    if not sys.argv[1:]:
        sys.exit(__doc__)

    try:
        main(*sys.argv[1:])
    except DrkitError as error:
        sys.exit(f"{error.message}\n{error.hint}")

"""``python -m drkit.node_runtime DIRECTORY [MACHINE…]``: put the archives for ``x86_64`` and ``aarch64`` there."""

import sys
from pathlib import Path

from drkit.common.errors import DrkitError
from drkit.node_runtime.archive import ARCHITECTURES, find_archive, write_archive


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

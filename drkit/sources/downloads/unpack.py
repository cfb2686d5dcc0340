"""``python -m drkit.sources.downloads.unpack DOWNLOAD PREFIX SCRATCH``: install packages without their scripts."""

from __future__ import annotations

import asyncio
import json
import os
import platform
import sys
from collections.abc import Sequence
from pathlib import Path

from drkit.cluster.node_runtime.archive import ARCHITECTURES
from drkit.cluster.node_runtime.debian_packages import unpack_programs
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.sources.downloads.catalog import Download


def install_conda_packages(specs: Sequence[str], prefix: Path, scratch: Path) -> None:
    """Install conda-forge's packages, such as ``mongodb 8.0.*``, with their dependencies.

    Raises:
        PreflightFailed: they do not exist for this machine, or cannot be downloaded. The message is only the reason.
    """
    import rattler  # noqa: PLC0415 - slow to import

    async def install() -> None:
        records = await rattler.solve(
            ["conda-forge"],
            specs,
            gateway=rattler.Gateway(cache_dir=scratch / "index"),
            virtual_packages=rattler.VirtualPackage.detect(),
        )
        await rattler.install(
            records, prefix, cache_dir=scratch / "cache", execute_link_scripts=False, show_progress=False
        )

    try:
        asyncio.run(install())
    except Exception as error:  # rattler's errors have no common base class
        raise PreflightFailed(str(error)) from error


def _main(document: str, prefix: str, scratch: str) -> int:
    download = Download(*json.loads(document))
    os.umask(0o022)  # the sandbox may have another user

    try:
        if download.debian_suite:
            unpack_programs(Path(prefix), download.packages, ARCHITECTURES[platform.machine()], download.debian_suite)
        else:
            install_conda_packages(download.packages, Path(prefix), Path(scratch))
    except (DrkitError, OSError) as error:
        sys.stderr.write(f"{error}\n")
        return 1

    return 0


if __name__ == "__main__":
    os._exit(_main(*sys.argv[1:]))  # Python must not shut down while rattler's threads still run

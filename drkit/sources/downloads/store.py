"""The downloaded installations on this machine.

conda's packages cannot be moved. So each installation is unpacked in its final place, under a lock, and counts only
once it has the file ``complete``.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from pathlib import Path

from drkit.cluster.node_runtime.debian_mirror import MIRROR_VARIABLE
from drkit.common import process, stall_timer, state
from drkit.common.errors import PreflightFailed
from drkit.common.progress import current_reporter
from drkit.sources.downloads.catalog import Download
from drkit.sources.downloads.consent import may_download

DIRECTORY_VARIABLE = "DRKIT_PROGRAMS_DIR"
ROOT_DIRECTORY = Path("/var/cache/drkit-programs")
"""Root runs scratch servers as another user, who cannot enter root's home."""

_COMPLETE = "complete"
_DOWNLOAD_SECONDS = 1800.0


def user_directory() -> Path:
    """Return where users other than root keep the installations by default."""
    return state.cache_dir() / "programs"


def downloaded_bin_dirs(pattern: str = "*") -> list[Path]:
    """Return the ``bin`` directories of the installations whose names match. Those with extensions come first."""
    prefixes = [marker.parent for marker in _directory().glob(f"{pattern}/{_COMPLETE}")]
    prefixes.sort(key=lambda prefix: len(prefix.name), reverse=True)
    return [prefix / "bin" for prefix in prefixes]


def ensure_download(download: Download | None) -> Path | None:
    """Return the ``bin`` directory of an installation, or None if it is missing and may not be downloaded.

    Raises:
        PreflightFailed: the download has failed.
    """
    if download is None:
        return None

    prefix = _directory() / download.name
    if (prefix / _COMPLETE).exists():
        return prefix / "bin"
    if not may_download(download):
        return None

    activity = f"downloading {download.title} from {download.origin}"
    with stall_timer.own_deadline(), current_reporter() as reporter, reporter.task(activity):
        try:
            _install_once(download, prefix, activity)
        except (OSError, process.DeadlineExceeded) as error:
            raise _failure(download, str(error)) from error

    return prefix / "bin"


def _directory() -> Path:
    if configured := os.environ.get(DIRECTORY_VARIABLE):
        return Path(configured).resolve()
    return ROOT_DIRECTORY if os.geteuid() == 0 else user_directory().resolve()


def _install_once(download: Download, prefix: Path, activity: str) -> None:
    directory = prefix.parent
    if not directory.exists():
        directory.mkdir(parents=True, exist_ok=True)
        directory.chmod(0o755)

    def busy(holder: str) -> PreflightFailed:
        return _failure(download, f"{holder} has not finished")

    with state.exclusive_lock(download.name, activity, _DOWNLOAD_SECONDS, busy, shared=directory):
        if (prefix / _COMPLETE).exists():
            return

        shutil.rmtree(prefix, ignore_errors=True)  # left by an interruption
        with state.workspace(directory) as scratch:
            _unpack(download, prefix, scratch)

        process.run(["sync", "-f", str(prefix)], deadline=_DOWNLOAD_SECONDS)  # a power cut must not keep only the mark
        (prefix / _COMPLETE).touch()


def _unpack(download: Download, prefix: Path, scratch: Path) -> None:
    """Use a child process, which can be stopped at any time, and returns the memory of the package index."""
    environment = process.clean_environment()
    for name, value in os.environ.items():
        if name == MIRROR_VARIABLE or name.lower().endswith("_proxy"):
            environment[name] = value

    argv = [
        sys.executable,
        "-P",
        "-m",
        "drkit.sources.downloads.unpack",
        json.dumps(download),
        str(prefix),
        str(scratch),
    ]
    result = process.run(argv, deadline=_DOWNLOAD_SECONDS, env=environment, name="download")

    if result.status != 0:
        shutil.rmtree(prefix, ignore_errors=True)
        raise _failure(download, process.tail(result.stderr) or f"exit status {result.status}")


def _failure(download: Download, reason: str) -> PreflightFailed:
    return PreflightFailed(
        f"cannot download {download.title} from {download.origin}: {reason}",
        f"check the network and the free space in {_directory()}; or install that version, and add it to the PATH",
    )

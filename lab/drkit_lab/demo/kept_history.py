"""The last part of a demo: keep its vaults and records, so that ``make console`` shows them after the cleanup."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path

from drkit_lab.demo.runner import REPORT_DIRECTORY

DIRECTORY = REPORT_DIRECTORY / "demo"
HINT = "To see this run in the web console: make console"
_RECORDS = ("audits", "drills", "history", "reports", "restores", "verify")
"""The parts of drkit's state to keep. Records about vaults are left out, because the vaults get other addresses."""


def keep_history(
    *,
    cluster: str,
    state: Path,
    passphrase: Path,
    signing_key: Path,
    vaults: Sequence[str],
    copy_vault: Callable[[str, Path], object],
) -> None:
    """Replace ``DIRECTORY`` with the demo's records, keys and vaults, and a ``drkit.yaml`` for them.

    That configuration has no sources, so the console never connects to anything that the cleanup has removed.

    Args:
        state: the demo's ``XDG_STATE_HOME``.
        copy_vault: creates a directory with the repository of the named vault.
    """
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    DIRECTORY.mkdir(mode=0o700, parents=True)

    for name in _RECORDS:
        records = state / "drkit" / name
        if records.exists():
            shutil.copytree(records, DIRECTORY / "state" / "drkit" / name)

    shutil.copy(passphrase, DIRECTORY / "passphrase")
    shutil.copy(signing_key, DIRECTORY / "signing.key")
    for vault in vaults:
        copy_vault(vault, DIRECTORY / vault)

    config = {
        "cluster": {"name": cluster},
        "vaults": {vault: {"url": vault, "passphrase": {"file": "passphrase"}} for vault in vaults},
    }
    (DIRECTORY / "drkit.yaml").write_text(json.dumps(config, indent=2) + "\n", encoding="utf-8")

"""Run a key rotation that is killed before a given step.

Usage, in a site's directory: ``python -m tests.support.vault.run_key_rotation passphrase|signing-key STEP``
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

from drkit.common.progress import PlainReporter
from drkit.config.loader import load_config
from drkit.setup import key_rotation
from tests.support import ROOT
from tests.support.site import Site

CONFIG = Path("drkit.yaml")


class KillingReporter(PlainReporter):
    """A reporter that sends SIGKILL to its own process when the given step is announced."""

    def __init__(self, step: int) -> None:
        super().__init__()
        self._remaining = step

    def note(self, text: str) -> None:
        if self._remaining == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        self._remaining -= 1
        super().note(text)


def kill_rotation_at(site: Site, secret: str, step: int) -> bool:
    """Rotate ``passphrase`` or ``signing-key``, and kill it before the zero-based ``step``. False if it ends first."""
    command = [sys.executable, "-m", "tests.support.vault.run_key_rotation", secret, str(step)]
    root = str(ROOT)
    env = {**site.env(), "PYTHONPATH": root}
    result = subprocess.run(command, cwd=site.path, env=env, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode in {0, -signal.SIGKILL}, result
    return result.returncode != 0


if __name__ == "__main__":
    if sys.argv[1] == "passphrase":
        config = load_config(CONFIG)
        key_rotation.replace_passphrase(CONFIG, str(next(iter(config.vaults))), KillingReporter(int(sys.argv[2])))
    else:
        key_rotation.replace_signing_key(CONFIG, KillingReporter(int(sys.argv[2])))

"""``k3s kubectl``: upstream kubectl with this server's administrator kubeconfig."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import NoReturn

from . import paths


def exec_kubectl(arguments: Sequence[str]) -> NoReturn:
    """Replace this process with kubectl."""
    environment = {"KUBECONFIG": str(paths.KUBECONFIG), **os.environ}
    os.execve(paths.program("kubectl"), ["kubectl", *arguments], environment)  # noqa: S606 - it replaces this program

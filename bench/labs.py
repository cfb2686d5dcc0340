"""Temporary labs and control planes for benchmarks."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from bench.backup_tools import run
from bench.testbed import Testbed
from drkit_lab.control_plane import ControlPlane, control_plane

DRKIT = str(Path(sys.executable).with_name("drkit"))
_LAB_SECONDS = 3600.0


@contextmanager
def temporary_lab(testbed: Testbed, *options: str) -> Iterator[dict[str, Any]]:
    """Start a lab with these options, yield its status document, and remove the lab on exit."""
    name = f"bench-{os.getpid()}"
    env = lab_environment(testbed)
    try:
        yield json.loads(run([DRKIT, "lab", "up", "--name", name, *options, "--json"], env, _LAB_SECONDS))
    finally:
        run([DRKIT, "lab", "down", "--name", name], env)


@contextmanager
def temporary_control_plane() -> Iterator[ControlPlane]:
    """Start etcd, an API server and a controller manager on loopback, and remove them on exit."""
    with TemporaryDirectory(prefix="drkit-bench-plane-") as directory, control_plane(Path(directory)) as running:
        yield running


def lab_environment(testbed: Testbed) -> dict[str, str]:
    """Return the environment for ``drkit lab``. It uses the user's cache, so that the lab is built only once."""
    inherited = {key: os.environ[key] for key in ("HOME", "XDG_CACHE_HOME", "PATH") if key in os.environ}
    # The stand-ins, so that results are comparable with and without a container registry.
    return {**inherited, "DRKIT_LAB_REGISTRY": "none", "XDG_STATE_HOME": str(testbed.directory / "lab-state")}

"""Temporary labs for benchmarks."""

from __future__ import annotations

import json
import os
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from bench.tools import run

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bench.world import World

DRKIT = str(Path(sys.executable).with_name("drkit"))
_LAB_SECONDS = 3600.0


@contextmanager
def lab(world: World, *options: str) -> Iterator[dict[str, Any]]:
    """Start a lab with these options, yield its status document, and remove the lab on exit."""
    name, env = f"bench-{os.getpid()}", environment(world)
    try:
        yield json.loads(run([DRKIT, "lab", "up", "--name", name, *options, "--json"], env, _LAB_SECONDS))
    finally:
        run([DRKIT, "lab", "down", "--name", name], env)


def environment(world: World) -> dict[str, str]:
    """Return the environment for ``drkit lab``. It uses the user's cache, so that the lab is built only once."""
    inherited = {key: os.environ[key] for key in ("HOME", "XDG_CACHE_HOME", "PATH") if key in os.environ}
    # The stand-ins, so that results are comparable with and without a container registry.
    return {**inherited, "DRKIT_LAB_REGISTRY": "none", "XDG_STATE_HOME": str(world.directory / "lab-state")}

"""Unpack all image archives into ``paths.PRELOADED``, while a node image is built.

Unpacking them on every new node would take most of its start time. The nodes link to these layers instead.
"""

from __future__ import annotations

from . import agent, paths
from .processes import ComponentProcesses, run

_SNAPSHOTS = "io.containerd.snapshotter.v1.overlayfs/snapshots"
_COPY_SECONDS = 900.0


def main() -> None:
    """Save containerd's state, with links in place of the layers."""
    children = ComponentProcesses()
    try:
        agent.start_containerd(children, "cgroupfs")
        # Pods need only the unpacked layers, so drop the packed ones.
        run(["k3s", "ctr", "content", "prune", "references"])
    finally:
        children.stop_all()

    state = paths.PRELOADED / "state"
    layers = paths.PRELOADED / "layers"
    layers.mkdir(parents=True)
    run(["cp", "--archive", str(paths.CONTAINERD_STATE), str(state)], seconds=_COPY_SECONDS)

    for snapshot in list((state / _SNAPSHOTS).iterdir()):
        layer = snapshot.rename(layers / snapshot.name)
        snapshot.symlink_to(layer)


if __name__ == "__main__":
    main()

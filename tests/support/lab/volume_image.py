"""The image of the workloads that use volumes in the lab."""

from __future__ import annotations

from pathlib import Path

from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab.image_build import ensure_image
from drkit_lab.image_recipes import BASE_IMAGE, ContextFile, ImageRecipe

WORKLOAD = Path(__file__).with_name("volume_workload")


def build_image(engine: DockerClient) -> str:
    files = tuple(ContextFile(name, (WORKLOAD / name).read_bytes()) for name in ("Dockerfile", "csi_node.py"))
    return ensure_image(engine, ImageRecipe("volume-workload", BASE_IMAGE, files), PlainReporter())

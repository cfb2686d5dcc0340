"""Declared patches, and the objects that they change."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from drkit.cluster.kube.api import Object, Resource
from drkit.config import loader
from tests.support import ROOT
from tests.support.kube.api_server import MemoryApi

HEAD = "vaults:\n  databases: {url: vault, passphrase: {env: BORG}}\npatches:\n"
GUIDE = ROOT / "docs/guides/audit.md"


def deployment(namespace: str, name: str, **spec: Any) -> Object:
    template = {"spec": {"containers": [{"name": name, "image": f"{name}:1"}]}}
    metadata = {
        "namespace": namespace,
        "name": name,
        "uid": name,
        "generation": 3,
        "managedFields": [{"manager": "k3s"}],
    }
    status = {"replicas": 1}

    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": metadata,
        "spec": {"replicas": 1, "template": template, **spec},
        "status": status,
    }


def live_object(api_server: MemoryApi, kind: Resource, name: str) -> Object:
    return next(obj for obj in api_server.objects[kind.path] if obj["metadata"]["name"] == name)


def load_guide_patches(directory: Path) -> list[Any]:
    """Load the guide's example patches through a configuration file in ``directory``."""
    text = GUIDE.read_text(encoding="utf-8")
    (block,) = [
        example for example in re.findall(r"```yaml\n(.*?)```", text, re.DOTALL) if example.startswith("patches:\n- ")
    ]
    file = directory / "drkit.yaml"
    file.write_text(f"{HEAD.partition('patches')[0]}{block}", encoding="utf-8")
    return loader.load_config(file).patches

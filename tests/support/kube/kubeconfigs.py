"""A kubeconfig for the in-memory API server."""

from __future__ import annotations

import json
from pathlib import Path


def kubeconfig(directory: Path, url: str, bearer: str = "of-the-test") -> Path:
    """Write a kubeconfig into ``directory`` and return its path."""
    document = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "default",
        "contexts": [{"name": "default", "context": {"cluster": "default", "user": "default"}}],
        "clusters": [{"name": "default", "cluster": {"server": url}}],
        "users": [{"name": "default", "user": {"token": bearer}}],
    }
    file = directory / "kubeconfig"
    file.write_text(json.dumps(document))
    file.chmod(0o600)
    return file

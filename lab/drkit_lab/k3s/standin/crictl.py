"""``k3s crictl ps --all --output json``, from what containerd has recorded. No other command of crictl exists."""

from __future__ import annotations

import base64
import json
import subprocess
from datetime import datetime
from typing import Any

from . import paths
from .log import FatalError

LIST_ARGUMENTS = ["ps", "--all", "--output", "json"]


def list_containers() -> str:
    """Return the fields of the message ``Container`` (k8s.io/cri-api) that name a container and its image."""
    ids = _run_ctr("list", "--quiet", 'labels."io.cri-containerd.kind"==container').split()
    containers = [_describe(json.loads(_run_ctr("info", container_id))) for container_id in ids]

    return json.dumps({"containers": containers})


def _describe(container: dict[str, Any]) -> dict[str, Any]:
    recorded = container["Extensions"]["io.cri-containerd.container.metadata"]["value"]
    config = json.loads(base64.b64decode(recorded))["Metadata"]["Config"]
    created = datetime.fromisoformat(container["CreatedAt"])

    return {
        "metadata": config["metadata"],
        "image": {
            "image": config["image"]["image"],
            "userSpecifiedImage": config["image"].get("user_specified_image", ""),
        },
        "createdAt": str(int(created.timestamp() * 1e9)),
        "labels": config["labels"],
    }


def _run_ctr(*arguments: str) -> str:
    command = [
        "ctr",
        "--address",
        str(paths.CONTAINERD_SOCKET),
        "--connect-timeout",
        "2s",
        "-n",
        "k8s.io",
        "containers",
    ]
    result = subprocess.run([*command, *arguments], capture_output=True, text=True, check=False)
    if result.returncode:
        raise FatalError(result.stderr.strip())

    return result.stdout

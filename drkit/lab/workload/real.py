"""The real CloudNativePG operator, where it is given: its release manifest, and its image in the Docker engine."""

from __future__ import annotations

import json
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from ruamel.yaml import YAML

from drkit.errors import PreflightFailed

if TYPE_CHECKING:
    from collections.abc import Collection

MANIFEST_VARIABLE = "DRKIT_LAB_CNPG_MANIFEST"
IMAGE_VARIABLE = "DRKIT_LAB_CNPG_IMAGE"

STAND_IN = "cnpg-stand-in-controller-manager"
"""Any other Deployment in the operator's namespace belongs to a real operator."""

_SEPARATOR = re.compile(r"^---\s*$", re.MULTILINE)
_DEPLOYMENT = re.compile(r"^kind: Deployment\s*$", re.MULTILINE)


@dataclass(frozen=True)
class RealOperator:
    """The patched manifest and the image name of a CloudNativePG release."""

    manifest: str
    image: str


def given() -> RealOperator | None:
    """Return the operator configured in the environment, or None.

    Raises:
        PreflightFailed: only one of the variables is set, or the manifest does not match the image.
    """
    manifest, image = os.environ.get(MANIFEST_VARIABLE), os.environ.get(IMAGE_VARIABLE)
    if not manifest and not image:
        return None
    if not manifest or not image:
        raise PreflightFailed(
            f"only one of {MANIFEST_VARIABLE} and {IMAGE_VARIABLE} is set", "set both: the manifest's path and the image name"
        )
    try:
        text = Path(manifest).read_text(encoding="utf-8")
    except OSError as error:
        raise PreflightFailed(f"{MANIFEST_VARIABLE}: {error}") from error
    return RealOperator(as_on_the_reference_cluster(text, image), image)


def as_on_the_reference_cluster(manifest: str, image: str) -> str:
    """Apply the reference cluster's patches to the Deployment in a release manifest.

    The operator gets two replicas on two nodes, eviction from a failed node after ten seconds, and the preloaded image.
    Only the Deployment is parsed, because parsing the full megabyte of YAML takes half a minute.

    Raises:
        PreflightFailed: the manifest does not have exactly one Deployment, or it runs a different image.
    """
    documents = _SEPARATOR.split(manifest)
    indexes = [number for number, document in enumerate(documents) if _DEPLOYMENT.search(document)]
    if len(indexes) != 1:
        raise PreflightFailed(
            f"the manifest has {len(indexes)} Deployments, but a CloudNativePG release has exactly one",
            "use the release's unmodified cnpg-<version>.yaml",
        )
    deployment = YAML(typ="safe", pure=True).load(documents[indexes[0]])
    pods = deployment["spec"]["template"]
    containers = pods["spec"]["containers"]
    if [container["image"] for container in containers] != [image]:
        actual = ", ".join(container["image"] for container in containers)
        raise PreflightFailed(f"the manifest's operator is {actual}, not {image}", "use the manifest and image of the same release")
    containers[0]["imagePullPolicy"] = "Never"
    deployment["spec"]["replicas"] = 2
    pods["spec"]["tolerations"] = [
        {"key": f"node.kubernetes.io/{taint}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 10}
        for taint in ("not-ready", "unreachable")
    ]
    pods["spec"]["topologySpreadConstraints"] = [
        {
            "maxSkew": 1,
            "topologyKey": "kubernetes.io/hostname",
            "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": deployment["spec"]["selector"],
        }
    ]
    documents[indexes[0]] = json.dumps(deployment)
    return "\n---\n".join(documents)


def check_the_same(deployments: Collection[str], wanted: RealOperator | None) -> None:
    """Check that the cluster will not get a second, conflicting operator.

    Args:
        deployments: the names of the Deployments in the operator's namespace.
        operator: the operator to deploy, or None for the stand-in.

    Raises:
        PreflightFailed: the other kind of operator is installed.
    """
    if deployments and (STAND_IN in deployments) is not (wanted is None):
        installed, requested = ("the stand-in", "the real operator") if wanted else ("the real operator", "the stand-in")
        raise PreflightFailed(
            f"the lab has {installed} for CloudNativePG, but {requested} was requested",
            f"set {MANIFEST_VARIABLE} and {IMAGE_VARIABLE} as in the first run, or create another lab",
        )

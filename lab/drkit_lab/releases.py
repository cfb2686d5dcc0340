"""The choice between real releases and stand-ins for k3s, CloudNativePG and Traefik.

A new lab runs the releases if a container registry serves them. The choice is recorded, so that a later change in the
registry's availability cannot add a second operator to the cluster.
"""

from __future__ import annotations

import http.client
import json
import logging
import os
import re
import urllib.request
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from docker import DockerClient
from docker.errors import APIError
from ruamel.yaml import YAML

from drkit.common.errors import PreflightFailed, UsageError
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit_lab.generated_files import LabFiles
from drkit_lab.packages import KUBERNETES_VERSION
from drkit_lab.stand_in_policy import check_stand_in_allowed

REGISTRY_VARIABLE = "DRKIT_LAB_REGISTRY"
"""A mirror to pull all releases from, or ``none`` to run the stand-ins."""
NO_REGISTRY = "none"

_log = logging.getLogger(__name__)

_MIRROR = re.compile(r"[\w.-]+(:\d+)?(/[\w.-]+)*")
"""A host with an optional port and path, such as ``registry.example.com:5000/mirror``."""

# Together, these name a release of CloudNativePG that the user supplies.
MANIFEST_VARIABLE = "DRKIT_LAB_CNPG_MANIFEST"
IMAGE_VARIABLE = "DRKIT_LAB_CNPG_IMAGE"

STAND_IN_DEPLOYMENT = "cnpg-stand-in-controller-manager"
"""Any other Deployment in the operator's namespace belongs to a real operator."""

_SEPARATOR = re.compile(r"^---\s*$", re.MULTILINE)
_DEPLOYMENT = re.compile(r"^kind: Deployment\s*$", re.MULTILINE)

MANIFEST_URL = "https://raw.githubusercontent.com/cloudnative-pg/cloudnative-pg/v{tag}/releases/cnpg-{tag}.yaml"
_COMPONENTS_FILE = "components.json"
_DOWNLOAD_SECONDS = 30.0


@dataclass(frozen=True, kw_only=True)
class PublishedImage:
    """A published image. ``registry`` is empty for Docker Hub."""

    name: str
    repository: str
    tag: str
    registry: str = ""

    def reference(self, mirror: str = "") -> str:
        """Return the image's name in the mirror, or in its own registry."""
        image = f"{self.repository}:{self.tag}"
        registry = mirror or self.registry
        return f"{registry}/{image}" if registry else image


K3S = PublishedImage(
    name="k3s", repository="rancher/k3s", tag=os.environ.get("DRKIT_LAB_K3S_TAG") or f"v{KUBERNETES_VERSION}-k3s1"
)
CNPG = PublishedImage(
    name="CloudNativePG",
    registry="ghcr.io",
    repository="cloudnative-pg/cloudnative-pg",
    tag=os.environ.get("DRKIT_LAB_CNPG_TAG") or "1.25.1",
)
TRAEFIK = PublishedImage(name="Traefik", repository="library/traefik", tag="v3.6.12")


def pull(engine: DockerClient, release: PublishedImage, reporter: Reporter) -> str | None:
    """Pull a release and return its image's name. Return None, after reporting why, if the stand-in must run.

    Raises:
        UsageError: the configured mirror is not a registry's name.
        PreflightFailed: the stand-in is not allowed.
    """
    mirror = os.environ.get(REGISTRY_VARIABLE, "")
    if mirror == NO_REGISTRY:
        check_stand_in_allowed(release.name, f"{REGISTRY_VARIABLE} is {NO_REGISTRY}")
        return None

    if mirror and not _MIRROR.fullmatch(mirror):
        raise UsageError(
            f"{REGISTRY_VARIABLE} is not the name of a registry",
            f"set it to HOST[:PORT][/PATH] without a scheme, or to {NO_REGISTRY} for the stand-ins",
        )

    reference = release.reference(mirror)
    try:
        events = engine.api.pull(reference, stream=True, decode=True)
        reporter.note(f"pulling {reference}")
        # The engine reports a failure in the middle of a download as an event, not as an HTTP status.
        errors = [event["error"] for event in events if "error" in event]
    except APIError as error:
        errors = [error.explanation]

    if not errors:
        return reference

    _log.info("pulling %s: %s", reference, errors[-1])
    _, _, cause = str(errors[-1]).rpartition(": ")  # the engine is written in Go, whose errors end with the root cause
    check_stand_in_allowed(release.name, f"cannot pull {reference}: {cause}")
    reporter.note(f"using the stand-in for {release.name}: cannot pull {reference}: {cause}")
    return None


@dataclass(frozen=True)
class RealOperator:
    """The patched manifest and the image name of a CloudNativePG release."""

    manifest: str
    image: str


def operator_from_environment() -> RealOperator | None:
    """Return the operator configured in the environment, or None.

    Raises:
        PreflightFailed: only one of the variables is set, or the manifest does not match the image.
    """
    manifest = os.environ.get(MANIFEST_VARIABLE)
    image = os.environ.get(IMAGE_VARIABLE)
    if not manifest and not image:
        return None

    if not manifest or not image:
        raise PreflightFailed(
            f"only one of {MANIFEST_VARIABLE} and {IMAGE_VARIABLE} is set",
            "set both: the manifest's path and the image name",
        )

    try:
        text = Path(manifest).read_text(encoding="utf-8")
    except OSError as error:
        raise PreflightFailed(f"{MANIFEST_VARIABLE}: {error}") from error

    return RealOperator(patch_operator_manifest(text, image), image)


def patch_operator_manifest(manifest: str, image: str, pull_policy: str = "Never") -> str:
    """Apply the reference cluster's patches to the Deployment in a release manifest.

    The operator gets two replicas on two nodes, eviction from a failed node after ten seconds, and the preloaded image.
    Only the Deployment is parsed, because parsing the full megabyte of YAML takes half a minute.

    Raises:
        PreflightFailed: the manifest does not have exactly one Deployment, or it runs a different image.
    """
    documents = _SEPARATOR.split(manifest)
    indexes = [index for index, document in enumerate(documents) if _DEPLOYMENT.search(document)]
    if len(indexes) != 1:
        raise PreflightFailed(
            f"the manifest has {len(indexes)} Deployments, but a CloudNativePG release has exactly one",
            "use the release's unmodified cnpg-<version>.yaml",
        )

    (deployment_index,) = indexes
    deployment = YAML(typ="safe", pure=True).load(documents[deployment_index])
    _patch_deployment(deployment, image, pull_policy)

    documents[deployment_index] = json.dumps(deployment)  # JSON is valid YAML
    return "\n---\n".join(documents)


def _patch_deployment(deployment: dict[str, Any], image: str, pull_policy: str) -> None:
    pod_spec = deployment["spec"]["template"]["spec"]
    images = [container["image"] for container in pod_spec["containers"]]
    if images != [image]:
        raise PreflightFailed(
            f"the manifest's operator is {', '.join(images)}, not {image}",
            "use the manifest and image of the same release",
        )

    (operator_container,) = pod_spec["containers"]
    operator_container["imagePullPolicy"] = pull_policy

    deployment["spec"]["replicas"] = 2
    pod_spec["tolerations"] = [
        {"key": f"node.kubernetes.io/{taint}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 10}
        for taint in ("not-ready", "unreachable")
    ]
    pod_spec["topologySpreadConstraints"] = [
        {
            "maxSkew": 1,
            "topologyKey": "kubernetes.io/hostname",
            "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": deployment["spec"]["selector"],
        }
    ]


def check_operator_unchanged(deployments: Collection[str], operator: RealOperator | None) -> None:
    """Check that the cluster will not get a second, conflicting operator.

    Args:
        deployments: the names of the Deployments in the operator's namespace.
        operator: the operator to deploy, or None for the stand-in.

    Raises:
        PreflightFailed: the other kind of operator is installed.
    """
    if not deployments:
        return

    has_stand_in = STAND_IN_DEPLOYMENT in deployments
    wants_stand_in = operator is None

    if has_stand_in != wants_stand_in:
        installed = "the stand-in" if has_stand_in else "the real operator"
        requested = "the stand-in" if wants_stand_in else "the real operator"
        raise PreflightFailed(
            f"the lab has {installed} for CloudNativePG, but {requested} was requested",
            f"set {MANIFEST_VARIABLE} and {IMAGE_VARIABLE} as in the first run, or create another lab",
        )


@dataclass(frozen=True, kw_only=True)
class WorkloadComponents:
    """CloudNativePG's operator and Traefik's image. None stands for the stand-in."""

    operator: RealOperator | None
    traefik: str | None


def choose_components(engine: DockerClient, files: LabFiles, reporter: Reporter) -> WorkloadComponents:
    """Return the lab's recorded components, or pull what is available. An operator that the user names comes first.

    Raises:
        PreflightFailed: the user's operator is incomplete or unreadable, or a stand-in is not allowed.
    """
    custom_operator = operator_from_environment()
    recorded = _components_file(files).read()

    if recorded is None:
        operator = custom_operator or _pull_operator(engine, reporter)
        return WorkloadComponents(operator=operator, traefik=pull(engine, TRAEFIK, reporter))

    operator = custom_operator or recorded.operator
    if operator is None:
        check_stand_in_allowed(CNPG.name, "the lab was created with it")
    if recorded.traefik is None:
        check_stand_in_allowed(TRAEFIK.name, "the lab was created with it")

    return WorkloadComponents(operator=operator, traefik=recorded.traefik)


def record_components(files: LabFiles, components: WorkloadComponents) -> None:
    """Record the result of ``choose_components`` for later runs. Call this before anything is deployed."""
    _components_file(files).write(components)


def _components_file(files: LabFiles) -> StateFile[WorkloadComponents | None]:
    return StateFile(files.directory / _COMPONENTS_FILE, WorkloadComponents, default=None)


def _pull_operator(engine: DockerClient, reporter: Reporter) -> RealOperator | None:
    """Pull CloudNativePG and download its manifest. Return None if the stand-in must run."""
    image = pull(engine, CNPG, reporter)
    if image is None:
        return None

    url = MANIFEST_URL.format(tag=CNPG.tag)
    try:
        with urllib.request.urlopen(url, timeout=_DOWNLOAD_SECONDS) as response:  # noqa: S310 - a constant https URL
            manifest = response.read().decode(errors="replace")

        # Replace every mention: OPERATOR_IMAGE_NAME also names the image, for the init container of each instance.
        manifest = manifest.replace(CNPG.reference(), image)
        return RealOperator(patch_operator_manifest(manifest, image), image)
    except (OSError, http.client.HTTPException, PreflightFailed) as error:
        check_stand_in_allowed(CNPG.name, f"cannot use its manifest {url}: {error}")
        reporter.warn(f"using the stand-in for CloudNativePG: cannot use its manifest {url}: {error}")
        return None

"""The choice between real releases and stand-ins for k3s, CloudNativePG and Traefik.

A new lab runs the releases if a container registry serves them. The choice is recorded, so that a later change in the
registry's availability cannot add a second operator to the cluster.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from docker.errors import APIError

from drkit.errors import UsageError
from drkit.lab.k3s.recipe import KUBERNETES

if TYPE_CHECKING:
    from docker import DockerClient

    from drkit.observe.progress import Reporter

REGISTRY_VARIABLE = "DRKIT_LAB_REGISTRY"
"""A mirror to pull all releases from, or ``none`` to run the stand-ins."""
NO_REGISTRY = "none"

_MIRROR = re.compile(r"[\w.-]+(:\d+)?(/[\w.-]+)*")


@dataclass(frozen=True, kw_only=True)
class Release:
    """A published image. ``registry`` is empty for Docker Hub."""

    name: str
    repository: str
    tag: str
    registry: str = ""

    def reference(self, mirror: str = "") -> str:
        """Return the image's name in the mirror, or in its own registry."""
        return "/".join(filter(None, (mirror or self.registry, f"{self.repository}:{self.tag}")))


K3S = Release(name="k3s", repository="rancher/k3s", tag=f"v{KUBERNETES}-k3s1")
CNPG = Release(name="CloudNativePG", registry="ghcr.io", repository="cloudnative-pg/cloudnative-pg", tag="1.25.1")
TRAEFIK = Release(name="Traefik", repository="library/traefik", tag="v3.6.12")


def pull(engine: DockerClient, release: Release, reporter: Reporter) -> str | None:
    """Pull a release and return its image's name. Return None, after reporting why, if the stand-in must run.

    Raises:
        UsageError: the configured mirror is not a registry's name.
    """
    mirror = os.environ.get(REGISTRY_VARIABLE, "")
    if mirror == NO_REGISTRY:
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
    if errors:
        reporter.note(f"using the stand-in for {release.name}: cannot pull {reference}: {errors[-1]}")
        return None
    return reference

"""What a recovery point records about container images."""

from __future__ import annotations

from drkit.sources.interfaces.source import Details


class ImageDetails(Details):
    """The images of all pods and workloads, by full name, such as ``docker.io/library/nginx:latest``."""

    shown = ("digests", "saved", "not_saved", "always_pulled")
    """The fields that may leave the vault unencrypted."""

    digests: dict[str, list[str]] = {}
    """What the pods run under each name. A tag has several digests if it was moved."""
    saved: dict[str, list[str]] = {}
    """The images in the archive, with their CPU architectures."""
    not_saved: dict[str, str] = {}
    """The images that the setting ``images`` selects but that no node could provide, with the reasons."""
    always_pulled: list[str] = []
    """The saved images that a pod or workload uses with ``imagePullPolicy: Always``."""

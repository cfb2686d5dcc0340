"""Model of the section ``kubernetes``, with which ``drkit.yaml`` becomes the values of the Helm chart."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from drkit import __version__
from drkit.config.sections import Model

STATE_CLAIM = "drkit-state"
"""The claim with the state directory that the pods share."""

Label = Annotated[str, Field(pattern=r"^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$")]
"""An RFC 1123 label."""
Image = Annotated[str, Field(pattern=r"^[a-z0-9][A-Za-z0-9._/:@-]*$")]
"""A reference to a container image, such as ``registry.example.com/drkit:1.0``."""
Size = Annotated[str, Field(pattern=r"^[1-9]\d{0,5}[MGT]i$")]
"""A Kubernetes quantity in Mi, Gi or Ti, such as ``10Gi``."""


class KubernetesConfig(Model):
    """Settings of the Helm chart. With this section, the jobs run inside the cluster."""

    namespace: Label = "drkit"
    """The namespace of the release and its Secrets. Use it for nothing else."""
    image: Image = f"drkit:{__version__}"
    """The pods' image. A name without a slash is never pulled: ``make push-image`` copies it to the nodes."""
    image_pull_secrets: list[str] = []
    """The Secrets for a private registry."""
    monitoring_namespace: Label = "monitoring"
    """The namespace whose pods may scrape the metrics."""
    storage: Size = "10Gi"
    """The size of the volume for the history, Borg's caches, and the WAL on its way to the vault."""
    storage_class: str | None = None
    """The StorageClass of that volume. Default: the cluster's default class."""
    scratch: Size = "20Gi"
    """The temporary space of a job. A deep verification needs room for the largest database."""
    memory: Size = "1Gi"
    """The memory limit of each pod."""
    download_programs: bool | None = None
    """Whether the pods download the database programs that their image does not have. ``drkit init`` asks."""
    env: dict[str, str] = {}
    """Further environment variables of the pods. They must not be secret."""

"""What one run of ``drkit backup`` stores: the configured sources within the scope that the user chose."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.backup.sources.from_config import configured_sources, require_source_vaults
from drkit.backup.sources.volumes import find_uncovered_volumes
from drkit.common.config.sections import CLUSTER, DATABASES
from drkit.common.errors import ConfigurationError
from drkit.points.selection import backup_group

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.backup.sources.source import Source
    from drkit.cluster.volume_claims import UncoveredVolume
    from drkit.common.config.model import Config


_ADD_KUBECONFIG = "add cluster: {kubeconfig: …}"
_REQUIREMENTS = {
    DATABASES: ("databases", _ADD_KUBECONFIG + " for CloudNativePG, or databases: [{name: …, dsn: {env: …}}]"),
    CLUSTER: ("kubeconfig and no servers", _ADD_KUBECONFIG),
    "manifests": ("kubeconfig", _ADD_KUBECONFIG),
}
"""What is missing if a scope has no sources, and the hint."""


@dataclass(frozen=True, kw_only=True)
class BackupRequest:
    """The contents of one recovery point.

    Attributes:
        volumes: the volumes that no source covers, for the descriptor.
        warnings: warnings from discovering the sources, for the descriptor.
        part_of: the id of a point that several runs share; see ``drkit.backup.merge_runs``. Empty for a standalone run.
    """

    sources: Sequence[Source]
    volumes: Sequence[UncoveredVolume] = ()
    warnings: Sequence[str] = ()
    part_of: str = ""


def build_backup_request(config: Config, scope: str | None, *, part_of: str = "") -> BackupRequest:
    """Discover the sources of a scope, or all of them. A cluster that has no databases yet is not an error.

    Raises:
        ConfigurationError: the scope has no configured sources, or a source's vault or secret is missing.
    """
    available = configured_sources(config)
    selected = tuple(source for source in available if scope in (None, backup_group(source.kind), source.kind))
    if not selected and not (scope == DATABASES and config.cluster.kubeconfig is not None):
        requirement, hint = _REQUIREMENTS[scope or DATABASES]
        raise ConfigurationError(f"nothing to back up: cluster {config.cluster.name} has no {requirement}", hint)
    require_source_vaults(config, selected)
    volumes, warnings = find_uncovered_volumes(available)
    if scope == DATABASES:
        # A namespaced account cannot list volumes. The cluster backup reports uncovered volumes anyway.
        warnings = []
    return BackupRequest(sources=selected, volumes=volumes, warnings=warnings, part_of=part_of)

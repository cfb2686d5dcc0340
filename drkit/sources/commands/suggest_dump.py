"""Recognize a database in a workload, and suggest the entry of ``command_sources`` that dumps it."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from drkit.cluster.views.workloads import ContainerView, WorkloadView
from drkit.config.sections import source_matches

_SQLITE_FILES: Final = {
    "vaultwarden/server": "/data/db.sqlite3",
    "louislam/uptime-kuma": "/app/data/kuma.db",
    "home-assistant": "/config/home-assistant_v2.db",
    "grafana/grafana": "/var/lib/grafana/grafana.db",
}
"""The database file of images that use SQLite by default."""
_PORTS: Final = {"postgres": 5432, "mariadb": 3306, "mysql": 3306, "mongodb": 27017, "redis": 6379, "valkey": 6379}
"""The default port of each preset's server."""
_OTHER_DATABASE: Final = frozenset({"DATABASE_URL", "GF_DATABASE_TYPE", "GF_DATABASE_URL", "UPTIME_KUMA_DB_TYPE"})


@dataclass(frozen=True)
class SourceSuggestion:
    """Why a source should be added, and the keys of drkit.yaml that add it."""

    reason: str
    settings: Mapping[str, Any]


def suggest_dump(workload: WorkloadView, sources: Collection[str]) -> SourceSuggestion | None:
    """Return a suggestion if a container keeps a known database on a claim, and no source dumps it."""
    if any(source_matches(source, f"command/{workload.ref}") for source in sources):
        return None
    ephemeral = {volume.name for volume in workload.volumes if volume.ephemeral}
    for container in workload.containers:
        entry = _preset_settings(container)
        claims = [workload.claims[mount.name] for mount in container.volume_mounts if mount.name in workload.claims]
        if entry and (claims or any(mount.name in ephemeral for mount in container.volume_mounts)):
            has_files = any(f"volumes/{workload.namespace}/{claim}" in sources for claim in claims)
            state = "backed up as files only, which may be inconsistent" if has_files else "not backed up"
            settings = {"command_sources": [{"workload": str(workload.ref), **entry}]}
            return SourceSuggestion(f"its {entry['preset']} database is {state}", settings)
    return None


def database_ports(workload: WorkloadView) -> dict[str, int]:
    """Return the ports of the known database servers in a workload, by name or else by number."""
    from drkit.sources.commands.presets import preset_for_image  # noqa: PLC0415 - slow to import

    ports: dict[str, int] = {}
    for container in workload.containers:
        if default := _PORTS.get(preset_for_image(container.image) or ""):
            declared = {port.name or str(port.container_port): port.container_port for port in container.ports}
            is_server = not _is_client_or_standby(container) and bool(container.volume_mounts)
            ports |= declared or ({str(default): default} if is_server else {})
    return ports


def _preset_settings(container: ContainerView) -> dict[str, str]:
    from drkit.sources.commands.presets import preset_for_image, repository  # noqa: PLC0415 - slow to import

    if preset := preset_for_image(container.image):
        return {} if _is_client_or_standby(container) else {"preset": preset}
    if not any(variable.name in _OTHER_DATABASE for variable in container.env):
        for name, path in _SQLITE_FILES.items():
            if f"/{repository(container.image)}".endswith(f"/{name}"):
                return {"preset": "sqlite", "path": path}
    return {}


def _is_client_or_standby(container: ContainerView) -> bool:
    """Return whether a container has PostgreSQL's image, but no server that could load a dump."""
    modes = {item.value for item in container.env if re.fullmatch("POSTGRES(QL)?_REPLICATION_MODE", item.name)}
    return "slave" in modes or "pg_dump" in " ".join((*container.command, *container.args))

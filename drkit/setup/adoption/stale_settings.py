"""The settings that a restore may have made wrong, and that only the user can decide."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path

from drkit.common.findings import Finding, Severity
from drkit.config import secrets
from drkit.config.model import Config
from drkit.config.sections import Target
from drkit.config.setup_names import find_name_owner
from drkit.providers.hetzner import project
from drkit.setup.adoption.moved_databases import find_moved_databases
from drkit.steps.restore_journal import RestoreHistory
from drkit.target.infrastructure import HETZNER
from drkit.target.machines import CreatedMachine


def find_stale_settings(config: Config, file: Path, history: RestoreHistory) -> Iterator[Finding]:
    """Yield a warning for each of them, given the configuration after the switch."""
    for message, hint in _review(config, file, history):
        yield Finding(severity=Severity.WARNING, subject="settings", message=message, hint=hint)


def _review(config: Config, file: Path, history: RestoreHistory) -> Iterator[tuple[str, str]]:
    name = history.plan.target
    target = config.targets.get(name, Target())
    if moved := [entry.name for entry, _ in find_moved_databases(config, history)]:
        yield (
            f"backups still read {', '.join(moved)} at the old address",
            "once your applications use the restored copy, stop the old server; then: drkit adopt",
        )
    if target.datastore_endpoint or target.databases or (target.servers and not target.creates_servers):
        yield f"targets.{name} is now in use", "give it unused servers or databases for the next disaster"
    if not history.plan.machines:
        return
    owner = find_name_owner(config.cluster.name, besides=file)
    if owner and owner[1].cluster.restored_by != history.restore_id:
        yield f"{owner[0]} still names the old servers", f"drkit adopt --config {shlex.quote(str(owner[0]))}"
    servers = {created.server.name for created in CreatedMachine.all_of(history).values()}
    for key, token in {"cluster.token": config.cluster.token, "drills.token": config.drills.token}.items():
        if token and target.provider == HETZNER and target.token not in (None, token):
            listed = project.read_project(secrets.fetch(token, key), project.cloud_endpoint())["servers"]
            if servers.isdisjoint(server["name"] for server in listed):
                yield f"{key} does not see the new servers", "replace it with a token of their project"

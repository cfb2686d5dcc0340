"""What undos and restores have left on the user's systems. Data is a note with its size, and an open port is a risk."""

from __future__ import annotations

from collections.abc import Iterator

from drkit.backup.close_ssh_firewalls import find_open_firewalls, find_write_token
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, list_items
from drkit.cluster.workloads.claims import PREVIOUS_FILES_LABEL, VOLUMES
from drkit.common.findings import Finding
from drkit.common.text_format import format_size, join_truncated
from drkit.config.model import Config
from drkit.service.status.findings import note, risk
from drkit.sources.postgres.leftover_record import KEPT_UNUSED, leftover_record
from drkit.steps.leftovers import KEPT_FOR, node_leftovers

_MAX_NAMES = 2


def check_leftover_databases(cluster: str) -> Iterator[Finding]:
    """Yield one note about all previous and staging databases."""
    databases = leftover_record(cluster).read()
    if not databases:
        return

    names = join_truncated([database.name for database in databases], _MAX_NAMES)
    size = format_size(sum(database.size for database in databases))
    hint = f"drkit backups prune  # saves and drops what was unused for {KEPT_UNUSED.days} days"
    yield note("leftovers/databases", f"left by an undo or a restore: {names} ({size})", hint)


def check_previous_volumes(api: KubeApi) -> Iterator[Finding]:
    """Yield one note about the files of broken PostgreSQL clusters. No backup has them, so they never expire."""
    labeled = list_items(api, VOLUMES, selector=PREVIOUS_FILES_LABEL)
    volumes = [volume for volume in labeled if fields.text(volume, "status", "phase") == "Released"]
    if not volumes:
        return

    sizes = [
        f"{fields.name(volume)} (up to {fields.text(volume, 'spec', 'capacity', 'storage')})" for volume in volumes
    ]
    message = f"left by an undo, and in no backup: the volume {join_truncated(sizes, _MAX_NAMES)}"

    # With this policy, the provisioner deletes a released volume together with its files.
    patch = """'{"spec": {"persistentVolumeReclaimPolicy": "Delete"}}'"""
    hint = f"kubectl patch pv {' '.join(map(fields.name, volumes))} -p {patch}  # deletes the files"
    yield note("leftovers/volumes", message, hint)


def check_open_firewalls(config: Config) -> list[Finding]:
    """Return a risk for each firewall with which a restore has left SSH open."""
    findings = []
    for firewall in find_open_firewalls(config):
        hint = "drkit backup  # closes it" if find_write_token(config, firewall) else firewall.by_hand
        findings.append(risk(f"leftovers/firewall/{firewall.name}", firewall.problem, hint))

    return findings


def check_node_leftovers(cluster: str) -> Iterator[Finding]:
    """Yield a note about each directory and each disk that a repair has left."""
    for leftover in node_leftovers(cluster).read():
        if leftover.path:
            hint = f"drkit backups prune  # saves and deletes it after {KEPT_FOR.days} days"
        elif leftover.point:
            hint = f"drkit backups show {leftover.point}  # has its files, so you can delete the machine"
        else:
            hint = "drkit backup  # saves its files if it answers"

        yield note(
            f"leftovers/{leftover.node.name}{leftover.path}",
            f"left by a repair: {leftover.name} ({format_size(leftover.size)})",
            hint,
        )

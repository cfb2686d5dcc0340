"""A Storage Box in a Hetzner project of its own, with a snapshot plan, as the guide sets it up."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

from drkit.common.clock import format_timestamp
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.hetzner_api.project_state import Document, SimulatedProject
from drkit_lab.hetzner_api.storage_box_handlers import handle_storage_box_request
from tests.support.hetzner.hetzner_memory import MemoryBackend, add_storage_box


@dataclass(frozen=True)
class StorageBoxProject:
    project: SimulatedProject
    box: Document
    token: str
    """Read-only."""
    write_token: str

    def take_snapshot(self, now: datetime) -> None:
        """Do what the snapshot plan does when it is due. The stand-in of the API has no clock, and stores no files."""
        with self.project.lock:
            handle_storage_box_request(self.project, "POST", [str(self.box["id"]), "snapshots"], {}, {})

            snapshots = self.project.snapshots[self.box["id"]]
            snapshots[max(snapshots)].update(is_automatic=True, created=format_timestamp(now))
            if len(snapshots) > self.box["snapshot_plan"]["max_snapshots"]:
                del snapshots[min(snapshots)]


def add_storage_box_project(api: HetznerStandIn, username: str) -> StorageBoxProject:
    """Add the project. ``username`` is that of the vault's address, such as ``u1-sub1``."""
    project = SimulatedProject(MemoryBackend())
    main_account, is_subaccount, _ = username.partition("-sub")

    plan = {"max_snapshots": 10, "hour": 4, "minute": 0}
    box = add_storage_box(project, username=main_account, snapshot_plan=plan, protection={"delete": True})

    if is_subaccount:
        body = {"home_directory": "k3s", "password": "Stand-in-password-1", "access_settings": box["access_settings"]}
        handle_storage_box_request(project, "POST", [str(box["id"]), "subaccounts"], {}, body)

    return StorageBoxProject(
        project, box, token=api.add_token(project, may_write=False), write_token=api.add_token(project, may_write=True)
    )

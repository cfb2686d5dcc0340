"""A descriptor that lists the volumes without a backup in ``volumes``, and not among its applications' data."""

from __future__ import annotations

from typing import Any

from drkit.common.values import Value, to_document
from drkit.vault.points.applications import Application, DataItem, Protection


class _UncoveredVolume(Value):
    namespace: str
    claim: str
    used_by: tuple[str, ...] = ()
    reason: str = ""


class _Inventory(Value):
    applications: tuple[Application, ...] = ()
    volumes: tuple[_UncoveredVolume, ...] = ()


def upgrade_descriptor(document: dict[str, Any]) -> dict[str, Any]:
    """Return a verified descriptor in the present form, or raise ``ValueError``."""
    if not document.get("volumes"):
        return document

    inventory = _Inventory.model_validate(document)
    applications = {application.name: application for application in inventory.applications}

    for volume in inventory.volumes:
        application = applications.get(volume.namespace, Application(name=volume.namespace))
        applications[volume.namespace] = _with_volume(application, volume)

    return {**document, "applications": [to_document(application) for application in applications.values()]}


def _with_volume(application: Application, volume: _UncoveredVolume) -> Application:
    item = DataItem(
        type="claim",
        name=volume.claim,
        protection=Protection.NOT_COVERED,
        volume=f"{volume.namespace}/{volume.claim}",
        used_by=volume.used_by,
        reason=volume.reason,
    )
    others = [other for other in application.data if (other.type, other.name) != (item.type, item.name)]

    return application.replace(data=(*others, item))

"""The record of the accepted risks. It is part of the sealed configuration, so that it outlives the state directory."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime

from drkit.common import state
from drkit.common.state_files import StateFile
from drkit.common.values import Timestamp
from drkit.vault.points.archive_names import slug


def accepted_risks(cluster: str) -> StateFile[dict[str, datetime]]:
    """Return the record of when the user accepted each risk, by its name."""
    return StateFile(state.state_dir() / "risks" / f"{slug(cluster)}.json", dict[str, Timestamp], default={})


def outside_risk(application: str, place: str) -> str:
    """Return the name of the risk that an application has data outside its volumes, and in no backup."""
    return f"outside/{application}/{place}"


def recover_risks(cluster: str, published: Mapping[str, datetime]) -> None:
    """Create the record from the sealed configuration, unless this machine has one."""
    record = accepted_risks(cluster)
    if published and not record.path.exists():
        record.write(dict(published))

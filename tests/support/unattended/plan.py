"""What happens on each day. A day lasts from noon to noon, so the jobs of its night follow the user's actions."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from drkit.config.job_sections import ScheduleConfig
from tests.support.unattended.kills import COMPACTION, Kill

SEED = 365
START = datetime(2035, 1, 4, 12, tzinfo=UTC)
"""A Thursday, so the third day ends with the weekly deep verification."""

_THIN_SCHEDULE = {
    "schedule.backup": "0 0 * * *",
    "schedule.prune": "30 4 * * *",
    "schedule.verify": None,
    "schedule.reap": None,
}
_ROTATIONS = ("passphrase cluster", "passphrase databases", "signing-key")


@dataclass(kw_only=True)
class Day:
    """The events of one day, besides the change of all data."""

    install: str = ""
    delete: str = ""
    edit: dict[str, Any] = field(default_factory=dict)
    rotate: tuple[str, ...] = ()
    """Each has the arguments of one ``drkit setup keys rotate``."""
    kill: Kill | None = None
    is_vault_away: bool = False
    restores: bool = False
    """Whether the day ends with a restore on a blank machine."""
    frees_space: bool = False


def plan_days() -> list[Day]:
    """Return one event of each kind, in as few days as possible."""
    last_edit = {
        "vaults.cluster.keep": {"within": 0, "daily": 1, "weekly": 0, "monthly": 0},
        "schedule.verify": ScheduleConfig().verify,
    }

    return [
        Day(edit={"schedule.reap": None}, install="blog", kill=Kill("backup", "put", 3)),
        Day(edit=_THIN_SCHEDULE, is_vault_away=True),
        Day(),
        Day(delete="blog", rotate=_ROTATIONS),
        Day(edit=last_edit, kill=Kill("prune", COMPACTION, 3), frees_space=True, restores=True),
    ]

"""All that the web process can request. Only ``StartJobs`` changes anything: it starts a backup or a verification.

The web process faces the browser, and is not trusted. The worker, which has the keys, discards any other request.
"""

from __future__ import annotations

from typing import Any, Final

from drkit.service.console.pages.application import ShowApplication
from drkit.service.console.pages.banners import ListRunningRestores, ProbeCluster
from drkit.service.console.pages.browse import DiffPoints, FindItems, ListItems, ListPoints, ShowItem
from drkit.service.console.pages.drills import ListDrills, ShowDrill
from drkit.service.console.pages.jobs import ListJobs, ShowJobLog, StartJobs
from drkit.service.console.pages.plan import ListChoices, PlanRestore
from drkit.service.console.pages.reports import ListRunbooks, ShowAudit, ShowRunbook, ShowStatus
from drkit.service.console.pages.restores import ListRestores, ShowRestore
from drkit.service.console.pages.time_line import ShowTimeLine
from drkit.service.console.request import ConsoleRequest

_REQUESTS: Final[tuple[type[ConsoleRequest[Any]], ...]] = (
    # Every page
    ProbeCluster,
    ListRunningRestores,
    # Reports
    ShowStatus,
    ShowApplication,
    ShowTimeLine,
    ShowAudit,
    ListRunbooks,
    ShowRunbook,
    # Recovery points
    ListPoints,
    ListItems,
    ShowItem,
    FindItems,
    DiffPoints,
    # Restores
    ListChoices,
    PlanRestore,
    ListRestores,
    ShowRestore,
    # Drills
    ListDrills,
    ShowDrill,
    # Jobs
    ListJobs,
    ShowJobLog,
    StartJobs,
)
KNOWN_REQUESTS: Final = {request.__name__: request for request in _REQUESTS}

"""All that the web process can request. Only ``StartJobs`` changes anything: it starts a backup or a verification.

The web process faces the browser, and is not trusted. The worker, which has the keys, discards any other request.
"""

from __future__ import annotations

from typing import Any, Final

from drkit.web.console_request import ConsoleRequest
from drkit.web.pages.application import ShowApplication
from drkit.web.pages.banners import ListRunningRestores, ProbeCluster
from drkit.web.pages.browse import DiffPoints, FindItems, ListItems, ListPoints, ShowItem
from drkit.web.pages.drills import ListDrills, ShowDrill
from drkit.web.pages.jobs import ListJobs, ShowJobLog, StartJobs
from drkit.web.pages.plan import ListChoices, PlanRestore
from drkit.web.pages.reports import ListRunbooks, ShowAudit, ShowRunbook, ShowStatus
from drkit.web.pages.restores import ListRestores, ShowRestore
from drkit.web.pages.time_line import ShowTimeLine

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

"""The check that declared patches survive a drill."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from drkit.cluster.patches import apply
from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.common.text_format import join_truncated
from drkit.drill.record import PATCHES_CHECKED, ClusterEvent
from drkit.drill.resolved_scenario import PATCHES_KEPT

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from drkit.cluster.kube.api import KubeApi
    from drkit.cluster.patches.apply import PatchResult
    from drkit.common.config.patch_section import ChartPatch, ObjectPatch
    from drkit.drill.record import Recorder
    from drkit.drill.resolved_scenario import Drill


_OBSERVE_SECONDS: Final = 20.0
"""Long enough for k3s to reapply its manifests, which it checks every 15 s (pkg/deploy/controller.go)."""
_POLL_SECONDS: Final = 1.0
_MAX_LISTED: Final = 3


class PatchSurvivalCheck:
    """Compares the patches before and after a drill. Does nothing unless it requires ``patches kept``."""

    def __init__(self, api: KubeApi, patches: Sequence[ObjectPatch | ChartPatch], drill: Drill) -> None:
        self._api, self._patches = api, patches
        self._required = PATCHES_KEPT in drill.hold

    def read_applied(self) -> Mapping[int, str]:
        """Return the target object of each currently applied patch, by patch index.

        Raises:
            DrkitError: the patches could not be checked.
        """
        statuses = apply.check_patches(self._api, self._patches) if self._required else ()
        return {status.number: status.subject for status in statuses if status.in_effect}

    def final_events(self, recorder: Recorder, before: Mapping[int, str]) -> Iterator[ClusterEvent]:
        """Yield the event that records which patches were lost."""
        if self._required:
            details = {"before": str(len(before)), "declared": str(len(self._patches))}
            try:
                details["lost"] = "; ".join(map(_describe_loss, self._find_lost(before)))
            except DrkitError as error:
                details["message"] = error.message
            yield ClusterEvent(
                recorder.at(), PATCHES_CHECKED, "patches", {key: value for key, value in details.items() if value}
            )

    def _find_lost(self, before: Mapping[int, str]) -> list[PatchResult]:
        """Return the patches that are lost now or within ``_OBSERVE_SECONDS``."""
        deadline = time.monotonic() + _OBSERVE_SECONDS
        while True:
            statuses = apply.check_patches(self._api, self._patches) if before else ()
            lost = [status for status in statuses if status.number in before and not status.in_effect]
            if lost or not before or time.monotonic() > deadline:
                return lost
            process.pause(_POLL_SECONDS)


def _describe_loss(status: PatchResult) -> str:
    return f"{status.subject} ({join_truncated(status.fields, _MAX_LISTED) or status.reason or status.state})"

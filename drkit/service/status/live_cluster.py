"""What a restore has left waiting in the live cluster: pods at the gate, and deployments of Flux and Argo CD."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import closing

from drkit.cluster import lease
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.config.model import Config
from drkit.service.status.findings import note, risk
from drkit.sources.objects.gate.admission_policy import read_gate
from drkit.sources.objects.gitops.report import list_pauses

_log = logging.getLogger(__name__)


def read_live_findings(config: Config) -> tuple[Finding, ...]:
    """Return the findings; none if the cluster does not answer, because the status has to work after its loss."""
    try:
        api = connect_cluster(config.cluster, FAIL_FAST_LIMITS)
        if api is None:
            return ()

        with closing(api):  # a process that serves metrics reads the status again and again
            return (*_check_gate(api), *list_pauses(api))
    except DrkitError as error:
        _log.info("not looking for a closed gate or paused deployments: %s", error.message)
        return ()


def _check_gate(api: KubeApi) -> Iterator[Finding]:
    """Yield a risk if the gate is closed, or only a note while a restore is still at work."""
    gate = read_gate(api)
    if gate is None or gate.is_open:
        return

    if lease.seems_held(api):
        yield note("gate", gate.describe(), gate.next_command)
    else:
        yield risk("gate", gate.describe(), gate.next_command)

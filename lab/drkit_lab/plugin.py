"""The provider ``lab``, as drkit finds it through its entry point."""

from __future__ import annotations

import os
import platform
from collections.abc import Iterable

from drkit.cluster.views.workloads import WorkloadView
from drkit.common.progress import Reporter
from drkit.providers.base import Provider
from drkit.providers.plugins import ProviderPlugin
from drkit.providers.power_control import BalancerCheck, PowerControl
from drkit_lab import containers, docker_engine
from drkit_lab.balancer_checks import read_lab_health_checks
from drkit_lab.provider import LabPower, LabProvider
from drkit_lab.topology import LAB_VARIABLE

_CAVEAT = "these windows neither prove nor refute what is claimed of the reference cluster"


class LabPlugin(ProviderPlugin):
    """Servers are containers of the lab that has the cluster's name, or else of the one whose shell this is."""

    disposable = True
    default_machine = ("node", "node", "lab")
    default_balancer = "balancer"

    def create_provider(self, cluster: str, reporter: Reporter) -> Provider:
        from drkit_lab.practice import find_workload_archive  # noqa: PLC0415 - slow to import

        engine = docker_engine.connect()
        lab = _find_lab(cluster)
        images = find_workload_archive(engine, lab, reporter) if containers.find_lab(engine, lab) else None
        return LabProvider(engine, lab, reporter, images)

    def machine_architecture(self, server_type: str) -> str:  # noqa: ARG002 - all servers are containers on this machine
        return platform.machine()

    def create_power_control(self, cluster: str) -> PowerControl:
        return LabPower(docker_engine.connect(), _find_lab(cluster))

    def balancer_checks(self, cluster: str) -> tuple[BalancerCheck, ...]:
        return read_lab_health_checks(_find_lab(cluster))

    def drill_caveats(self, workloads: Iterable[WorkloadView]) -> tuple[str, ...]:
        names = find_stand_ins(workloads)
        return (f"stand-ins: {', '.join(names)}: {_CAVEAT}",) if names else ()

    def rehearsal_arguments(self, mode: str) -> tuple[str, ...]:
        return ("lab", "rehearse", "--mode", mode)


PROVIDER = LabPlugin()


def _find_lab(cluster: str) -> str:
    shell = os.environ.get(LAB_VARIABLE)
    return shell if shell and containers.find_lab(docker_engine.connect(), cluster) is None else cluster


def find_stand_ins(workloads: Iterable[WorkloadView]) -> tuple[str, ...]:
    """Return the workloads whose name or labels mark them as simulations of a real component."""
    return tuple(sorted({str(workload.ref) for workload in workloads if _is_stand_in(workload)}))


def _is_stand_in(workload: WorkloadView) -> bool:
    return any("stand-in" in word for word in (workload.name, *workload.labels.values()))

"""Source ``command``: the output of a command in a workload's pod, such as the dump of a MariaDB server."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object, list_if_served
from drkit.cluster.views.workloads import WORKLOAD_VIEWS
from drkit.common.check_runner import warning
from drkit.common.errors import PreflightFailed, SourceFailed
from drkit.common.findings import Finding
from drkit.common.streams import FilteredStream
from drkit.common.values import Ref
from drkit.config.command_section import CommandSourceConfig
from drkit.config.model import Config
from drkit.interfaces.source import SourceStream
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.dump_readers import OPLOG
from drkit.sources.commands.presets import PRESETS
from drkit.sources.commands.scratch_programs import find_programs, program_directories
from drkit.sources.commands.workload_pod import find_workload_pod


@dataclass(frozen=True)
class CommandSource:
    """One entry of ``command_sources``."""

    entry: CommandSourceConfig
    api: KubeClient
    kind: str = "command"

    @property
    def name(self) -> str:
        return self.entry.source

    @property
    def vaults(self) -> Sequence[str]:
        return self.entry.vaults

    @property
    def file_name(self) -> str:
        return PRESETS.get(self.entry.preset, PRESETS[None]).file_name  # opening reports an unknown preset

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        try:
            pod = find_workload_pod(self.api, self.entry)
            facts = pod.describe().replace(services=self._services(pod.pod))
        except SourceFailed as error:
            error.transient = not error.final  # the pod or its server may be restarting
            raise

        room = pod.free_bytes()
        with pod.dump() as stream:
            yield _DumpStream(stream, facts, self.name, room)

    def covered_claims(self) -> set[Ref]:
        """Return the claims that need no other backup; none if the pod is not found."""
        try:
            return {
                Ref(self.entry.namespace, name) for name in find_workload_pod(self.api, self.entry).replaced_claims()
            }
        except SourceFailed:
            return set()

    def _services(self, pod: Object) -> list[str]:
        return [
            fields.name(service)
            for service in list_if_served(self.api, f"/api/v1/namespaces/{self.entry.namespace}/services")
            if (selector := fields.strings(service, "spec", "selector"))
            and selector.items() <= fields.labels(pod).items()
        ]


@dataclass(frozen=True)
class _DumpStream:
    stream: FilteredStream
    facts: CommandDetails
    name: str
    room: int | None

    def fileno(self) -> int:
        return self.stream.fileno()

    def finish(self) -> None:
        self.stream.finish()

    def details(self) -> dict[str, Any]:
        counts = dict(self.stream.details()["counts"])
        has_oplog = self.facts.settings.preset == "mongodb" and counts.pop(OPLOG, None) is not None
        details = self.facts.replace(counts=counts, oplog=has_oplog)
        if self.room is not None and self.stream.details()["bytes"] > self.room:
            text = f"{self.name}: the pod has no room to restore this dump: give it a larger /tmp"
            details = details.replace(warnings=[*details.warnings, text])
        return details.document()


def is_deleted(entry: CommandSourceConfig, api: KubeClient) -> bool:
    """Return whether the workload of an optional entry is known not to exist."""
    workloads = (str(workload.ref) for view in WORKLOAD_VIEWS for workload in view.read_all(api))
    try:
        return entry.optional and entry.workload not in workloads
    except SourceFailed:  # the dump reports that
        return False


def check_command(entry: CommandSourceConfig, api: KubeClient, config: Config) -> str | Finding:
    """Test the programs and the login for ``drkit check``, and return where they run."""
    if is_deleted(entry, api):
        return "the workload no longer exists"
    pod = find_workload_pod(api, entry)
    pod.probe()
    place = f"container {pod.container['name']} of pod {fields.name(pod.pod)}"
    if entry.preset and not config.verify.skips_restore(entry.source):
        try:
            find_programs(pod.describe(), program_directories(config), None)
        except PreflightFailed as error:
            return warning(f"{place}; verify --deep cannot restore its dump: {error.message}", error.hint)
    return place

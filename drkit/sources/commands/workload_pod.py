"""Find the container of a command source, and run its commands there."""

from __future__ import annotations

import hashlib
import os
import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Literal

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object, PodProcess, list_if_served
from drkit.cluster.kube.pod_exec import terminate_on_eof
from drkit.common.errors import ConfigurationError, SourceFailed, VerificationFailed
from drkit.common.streams import FilteredStream, PipeReader, TeeReader, Write, background_stream
from drkit.common.tar import TarInput
from drkit.config.command_section import CommandSourceConfig
from drkit.sources.commands import dump_readers
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.output import public_command_output
from drkit.sources.commands.presets import PRESETS, SERVERS, Preset, find_preset, preset_for_image
from drkit.sources.commands.script_report import ScriptReport
from drkit.sources.commands.server_options import server_options
from drkit.sources.volumes.claims import pod_claims

_BLOCK = 256 * 1024
_MAX_REPORT_BYTES = 16 * 1024 * 1024
_DATA_PATHS = ("/var/lib/m", "/var/lib/postgresql", "/home/postgres", "/data", "/bitnami")
_LOADED = b"\nloaded\n"

SavePolicy = Literal["required", "optional", "never"]
"""Whether the live data is saved before a load. With ``optional``, the load starts even if that fails."""


def find_workload_pod(api: KubeClient, entry: CommandSourceConfig) -> WorkloadPod:
    """Return the workload's first running pod. Of a StatefulSet, only the first ordinal counts.

    Raises:
        SourceFailed: no pod is running, or the configured container does not exist.
    """
    in_namespace = list_if_served(api, f"/api/v1/namespaces/{entry.namespace}/pods")
    pods = [
        pod
        for pod in in_namespace
        if f"{entry.namespace}/{_workload_name(pod)}" == entry.workload
        and _is_first_replica(api, pod)
        and fields.text(pod, "status", "phase") == "Running"
        and not fields.text(pod, "metadata", "deletionTimestamp")
    ]
    if not pods:
        raise SourceFailed(
            f"{entry.workload} has no running pod",
            f"a StatefulSet needs its first pod; check: kubectl get pods -n {entry.namespace}",
        )
    pod = min(pods, key=fields.name)
    containers = fields.items(pod, "spec", "containers")
    if entry.container:
        containers = [*containers, *fields.items(pod, "spec", "initContainers")]
        containers = [container for container in containers if container["name"] == entry.container]
    if not containers:
        raise SourceFailed(f"pod {entry.namespace}/{fields.name(pod)} has no container {entry.container}", final=True)
    try:
        preset = find_preset(entry.preset)
    except ConfigurationError as error:  # one mistyped entry must not cost the other sources their backup
        raise SourceFailed(error.message, error.hint, final=True) from error
    servers = [item for item in containers if preset.is_server and PRESETS[preset_for_image(item["image"])] is preset]
    return WorkloadPod(api, entry, pod, (servers or containers)[0])


def _is_first_replica(api: KubeClient, pod: Object) -> bool:
    """Return False for the later pods of a StatefulSet, which are replicas or have other data."""
    if not any(owner["kind"] == "StatefulSet" for owner in fields.items(pod, "metadata", "ownerReferences")):
        return True
    name = _workload_name(pod)
    owners = list_if_served(api, f"/apis/apps/v1/namespaces/{fields.namespace(pod)}/statefulsets")
    starts = (fields.integer(owner, "spec", "ordinals", "start") for owner in owners if fields.name(owner) == name)
    return fields.name(pod) == f"{name}-{next(starts, 0)}"


def _workload_name(pod: Object) -> str:
    for owner in fields.items(pod, "metadata", "ownerReferences"):
        if owner["kind"] == "ReplicaSet":
            return str(owner["name"]).removesuffix(f"-{fields.labels(pod).get('pod-template-hash')}")
        if owner["kind"] in {"StatefulSet", "DaemonSet"}:
            return str(owner["name"])
    return ""


@dataclass(frozen=True)
class WorkloadPod:
    """The container in which the commands of a source run. Failures raise ``SourceFailed``."""

    api: KubeClient
    entry: CommandSourceConfig
    pod: Object
    container: Object

    @property
    def preset(self) -> Preset:
        return find_preset(self.entry.preset)

    def data_volumes(self) -> set[str]:
        """Return the names of the pod's volumes that may hold the dumped data."""
        return {mount["name"] for mount in (*self._data_mounts(), *fields.items(self.container, "volumeDevices"))}

    def _data_mounts(self) -> list[Object]:
        mounts = [mount for mount in fields.items(self.container, "volumeMounts") if not mount.get("readOnly")]
        if self.entry.path:
            enclosing = [
                mount for mount in mounts if f"{self.entry.path}/".startswith(mount["mountPath"].rstrip("/") + "/")
            ]
            mounts = sorted(enclosing, key=lambda mount: len(mount["mountPath"]))[-1:]
        elif self.preset.is_server:
            data = [mount for mount in mounts if mount["mountPath"].startswith(_DATA_PATHS)]
            mounts = data or mounts
        return mounts

    def claims(self) -> list[str]:
        """Return the names of the claims that may hold the dumped data."""
        return sorted({claim for volume, claim in pod_claims(self.pod).items() if volume in self.data_volumes()})

    def replaced_claims(self) -> list[str]:
        """Return the claims that need no other backup: those of a database server that no other container mounts."""
        claims = pod_claims(self.pod)
        others = [item for item in self.pod["spec"]["containers"] if item["name"] != self.container["name"]]
        others = [item for item in others if "postgres-exporter" not in item.get("image", "")]
        shared = {claims.get(mount["name"]) for item in others for mount in fields.items(item, "volumeMounts")}
        mounts = fields.items(self.container, "volumeMounts")
        divided = {claims.get(mount["name"]) for mount in mounts if mount.get("subPath") or mount.get("subPathExpr")}
        if divided and self.preset.files_are_useless:  # initdb needs a subPath to avoid lost+found
            other_paths = {claims.get(mount["name"]) for mount in mounts if mount not in self._data_mounts()}
            divided &= other_paths | self._claims_of_other_workloads()
        return [name for name in self.claims() if self.preset.is_server and name not in shared | divided]

    def _claims_of_other_workloads(self) -> set[str]:
        pods = list_if_served(self.api, f"/api/v1/namespaces/{self.entry.namespace}/pods")
        others = (pod for pod in pods if _workload_name(pod) != _workload_name(self.pod))
        return {claim for pod in others for claim in pod_claims(pod).values()}

    def probe(self) -> bytes:
        """Check that the programs exist and that the server accepts the login. Return the start of the output."""
        with self._call("probe", *self._arguments()) as running:
            return _drain_and_finish(running)

    def describe(self) -> CommandDetails:
        """Return what a restore needs to know about the container, and warnings about what its dump leaves out."""
        details = CommandDetails(
            entry=self.entry.model_dump(exclude_defaults=True, exclude={"vaults"}),
            image=self.container["image"],
            claims=self.claims(),
            unit=self.preset.unit,
        )
        if not self.preset.is_server:
            return details
        with self._call("describe") as running:
            report = ScriptReport(_drain_and_finish(running))
        if server := re.match(rf"({'|'.join(SERVERS)}) (\d+(?:\.\d+)?)", " ".join(report.texts("server"))):
            details = details.replace(server=server[1], series=server[2])
        warnings = [f"{self.entry.source}: {text}" for text in report.texts("warning")]
        return details.replace(server_arguments=report.texts("argument"), warnings=warnings)

    def free_bytes(self) -> int | None:
        """Return the free space for a dump, or None if the container does not report it."""
        with suppress(SourceFailed), self._execute(PRESETS[None].command("room")) as running:
            if available := re.search(rb" (\d{1,18}) +\d{1,3}% /", _drain_and_finish(running)):
                return int(available[1]) * 1024
        return None

    @contextmanager
    def dump(self) -> Iterator[FilteredStream]:
        """Stream a dump. Its details are ``counts``, the records by table, and ``bytes``."""
        keys = self.preset.count_in_server(self.probe()) if self.preset.count_in_server else {}
        with self._call("backup", *self._arguments()) as running:

            def copy(write: Write) -> dict[str, Any]:
                source: TarInput = PipeReader(running.fileno())
                if self.preset.rewrite:
                    source = dump_readers.RewrittenDump(source, self.preset.rewrite)
                reader = TeeReader(source, write)
                counts = dump_readers.count_records(self.preset.read, reader)
                if keys:  # the snapshot was taken between two counts
                    counts = {name: min(count, keys[name]) for name, count in self.count().items() if name in keys}
                return {"counts": counts, "bytes": reader.size}

            with background_stream(copy, running.abort, lambda: _finish(running)) as stream:
                yield stream

    def count(self) -> Mapping[str, int]:
        """Return the records by table, as a backup would count them now."""
        if self.preset.count_in_server:
            return self.preset.count_in_server(self.probe())
        with self.dump() as stream:
            _drain(stream)
            stream.finish()
            return dict(stream.details()["counts"])

    @contextmanager
    def replace_data(
        self, send: Callable[[Write], None], *, size: int, details: CommandDetails, save: SavePolicy
    ) -> Iterator[ScriptReport]:
        """Load the dump that ``send`` writes, and yield the report. Verify the result inside the block.

        Unless the block completes, the pod reverts to the saved data, even if drkit is killed: see ``replace.sh``.
        """
        with self._call("replace", *self._replace_arguments(size, details, save), stdin=True) as running:
            try:
                send(running.write)
            except SourceFailed:
                with suppress(SourceFailed):
                    running.close_stdin()
                _drain_and_finish(running)  # raises the command's own error, which is more specific
                raise
            report = _wait_until_loaded(running)
            try:
                yield report
            except (SourceFailed, VerificationFailed) as error:
                message = "; ".join([error.message, *_revert(running)])
                raise SourceFailed(message, error.hint, transient=error.transient) from error
            running.write(b"commit\n")
            _drain_and_finish(running)

    def _replace_arguments(self, size: int, details: CommandDetails, save: SavePolicy) -> list[str]:
        arguments = self.entry.commands.restore if self.entry.commands else self._arguments()
        if self.preset.is_server:
            arguments = details.load_arguments
        # The user's commands may archive or empty any volume. SQLite's load is atomic, and its volume may be public.
        mounts = self._data_mounts() if self.preset.is_server else []
        claimed = (mount["mountPath"] for mount in mounts if mount["name"] in pod_claims(self.pod))
        source_id = hashlib.sha256(self.entry.source.encode()).hexdigest()[:12]
        quoted = shlex.join(self._arguments()), shlex.join(arguments)
        return [source_id, str(size), save, next(claimed, ""), *quoted]

    def _arguments(self) -> list[str]:
        if self.entry.commands:
            return self.entry.commands.backup
        return [self.entry.path] if self.entry.path else []

    @contextmanager
    def _call(self, function: str, *arguments: str, stdin: bool = False) -> Iterator[PodProcess]:
        """Start a function of the preset's script, with what ``login.sh`` needs."""
        entry = self.entry
        login = {"user": entry.user, "variable": entry.password_env, "FILE": entry.password_file, "port": entry.port}
        argv = self.preset.command(function, *arguments, variables={f"configured_{key}": login[key] for key in login})
        with self._execute(terminate_on_eof(argv) if stdin else argv, stdin=stdin) as running:
            if self.preset.is_server:
                with suppress(SourceFailed):  # the exit status has the reason
                    running.write(server_options(self.container))
            yield running

    def _execute(self, argv: list[str], *, stdin: bool = False) -> AbstractContextManager[PodProcess]:
        return self.api.execute(self.entry.namespace, fields.name(self.pod), self.container["name"], argv, stdin=stdin)


def _drain_and_finish(running: PodProcess) -> bytes:
    start = _drain(running)
    _finish(running)
    return start


def _wait_until_loaded(running: PodProcess) -> ScriptReport:
    output = b""
    end = b"\n"
    while not end.endswith(_LOADED):
        block = os.read(running.fileno(), _BLOCK)
        if not block:
            _finish(running)
            raise SourceFailed("the load ended without a result", "check the pod: kubectl logs")
        output = output + block[: _MAX_REPORT_BYTES - len(output)]
        end = (end + block)[-len(_LOADED) :]
    return ScriptReport(output)


def _revert(running: PodProcess) -> list[str]:
    """Wait for the revert, and return the pod's report of it, if any."""
    running.write(b"revert\n")
    return public_command_output(_drain_and_finish(running).decode(errors="replace").strip()).splitlines()


def _drain(running: PodProcess | FilteredStream) -> bytes:
    start = b""
    while block := os.read(running.fileno(), _BLOCK):
        start += block[: _BLOCK - len(start)]
    return start


def _finish(running: PodProcess) -> None:
    try:
        running.finish()
    except SourceFailed as error:
        outcome, _, output = error.message.partition("\n")
        error.replace_message(f"{outcome}\n{public_command_output(output)}".rstrip())
        raise

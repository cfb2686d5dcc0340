"""Find the container of a command source, and run its commands there.

Each operation is one call of a function in the preset's shell script, such as ``probe``, ``backup`` or ``replace``.
The script travels with the call, so nothing is installed in the container. ``common.sh`` describes the functions.
"""

from __future__ import annotations

import hashlib
import os
import re
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any, Literal, NamedTuple

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object, PodExecutor, PodProcess, get_if_exists, list_if_served
from drkit.cluster.kube.pod_exec import terminate_on_eof
from drkit.cluster.workloads.claims import pod_claims
from drkit.cluster.workloads.pod_specs import selects
from drkit.common.errors import ConfigurationError, PodProgramFailed, SourceFailed, VerificationFailed
from drkit.common.streams import FilteredStream, PipeReader, TeeReader, Write, background_stream
from drkit.common.tar import TarInput
from drkit.common.values import Ref, Value
from drkit.config.command_section import CommandSourceConfig
from drkit.sources.commands.details import CommandDetails
from drkit.sources.commands.dump_readers import RewrittenDump, buffered, count_as_json, read_dump
from drkit.sources.commands.output import public_command_output
from drkit.sources.commands.presets import CUSTOM_COMMANDS, SERVERS, Preset, find_preset
from drkit.sources.commands.script_report import ScriptReport
from drkit.sources.commands.server_options import server_options
from drkit.sources.volumes.direct_reads import PodFeed

_BLOCK = 256 * 1024
_TRIAL_BYTES = 4 * 1024 * 1024
_MAX_REPORT_BYTES = 16 * 1024 * 1024
_DATA_PATHS = ("/var/lib/m", "/data", "/bitnami")
"""How the data directories of database images begin. The first one covers, for example, ``/var/lib/mysql``."""
_LOADED = b"\nloaded\n"
"""The line that ``replace.sh`` prints before it waits for ``commit`` or ``revert``."""

# Matches "mariadbd 11.4" in "mariadbd 11.4.2-MariaDB".
_SERVER_VERSION = re.compile(rf"(?P<program>{'|'.join(SERVERS)}) (?P<series>\d+(?:\.\d+)?)")
# The last columns of `df -Pk`: the available space, the share in use, and the mount point.
_AVAILABLE_SPACE = re.compile(rb" (?P<kibibytes>\d{1,18}) +\d{1,3}% /")

SavePolicy = Literal["required", "optional", "never"]
"""Whether the live data is saved before a load. With ``optional``, the load starts even if that fails."""
OtherPasswords = Mapping[str, Collection[str]]
"""By variable, the passwords that a login tries after the container's own value. None may contain a line break."""


class DumpSummary(NamedTuple):
    """The number of records by table in a dump, its datasets, and its size in bytes."""

    counts: dict[str, int]
    datasets: list[str]
    size: int

    @classmethod
    def of(cls, stream: FilteredStream) -> DumpSummary:
        """Return the summary of a finished stream from ``WorkloadPod.dump``."""
        return cls(**stream.details())


class _CountedOnNode(Value):
    """What ``count_as_json`` returns."""

    counts: Mapping[str, int] = {}
    problem: str = ""


def workload_paths(workload: Ref) -> dict[str, str]:
    """Return the API paths that a source's workload may have, by resource. A backup does not record its kind."""
    return {
        resource: f"/apis/apps/v1/namespaces/{workload.namespace}/{resource}/{workload.name}"
        for resource in ("statefulsets", "deployments", "daemonsets")
    }


def find_workloads(workload: Ref, get_object: Callable[[str], Object | None]) -> Iterator[Object]:
    """Yield each StatefulSet, Deployment and DaemonSet with the name of a source's workload."""
    for path in workload_paths(workload).values():
        if found := get_object(path):
            yield found


def find_workload_pod(
    api: KubeClient, entry: CommandSourceConfig, other_passwords: OtherPasswords | None = None
) -> WorkloadPod:
    """Return the workload's running pod whose name sorts first.

    Of a StatefulSet, only the pod with the first ordinal counts, such as ``db-0``. No other pod takes its place.

    Raises:
        SourceFailed: no pod is running, or the configured container or preset does not exist.
    """
    running_pods = [pod for pod in list_running_pods(api, Ref.parse(entry.workload)) if _is_first_replica(api, pod)]
    if not running_pods:
        raise SourceFailed(
            f"{entry.workload} has no running pod",
            f"a StatefulSet needs its first pod; check: kubectl get pods -n {entry.namespace}",
        )

    first_pod = min(running_pods, key=fields.name)
    return WorkloadPod(api, entry, first_pod, _choose_container(first_pod, entry), other_passwords or {})


def list_running_pods(api: KubeClient, workload: Ref) -> list[Object]:
    """Return the workload's pods that run and are not being deleted, sorted by name."""
    pods = list_if_served(api, f"/api/v1/namespaces/{workload.namespace}/pods")
    return sorted((pod for pod in pods if _workload_name(pod) == workload.name and _is_running(pod)), key=fields.name)


@contextmanager
def blaming_stopped_container(pod: Object, container: Object) -> Iterator[None]:
    """Replace the message of a failure by the reason why the container does not run, if the pod has reported one."""
    try:
        yield
    except SourceFailed as error:
        namespace, name = fields.namespaced_name(pod)
        statuses = {status["name"]: status for status in fields.items(pod, "status", "containerStatuses")}

        if reason := fields.text(statuses.get(container["name"]), "state", "waiting", "reason"):
            error.replace_message(f"container {container['name']} of pod {namespace}/{name} does not run: {reason}")
            error.hint = f"find out why: kubectl logs -n {namespace} {name} -c {container['name']}"
        raise


def is_same_pod(api: KubeClient, pod: Object) -> bool:
    """Return whether a pod still exists, and is not being deleted."""
    current = get_if_exists(api, f"/api/v1/namespaces/{fields.namespace(pod)}/pods/{fields.name(pod)}")
    is_terminating = bool(fields.text(current, "metadata", "deletionTimestamp"))
    return fields.text(current, "metadata", "uid") == fields.text(pod, "metadata", "uid") and not is_terminating


def services_of(api: KubeClient, pod: Object) -> list[str]:
    """Return the names of the Services that select a pod."""
    services = list_if_served(api, f"/api/v1/namespaces/{fields.namespace(pod)}/services")
    return [fields.name(service) for service in services if selects(service, {**pod, "kind": "Pod"})]


def _workload_name(pod: Object) -> str:
    """Return the name of the pod's Deployment, StatefulSet or DaemonSet, or an empty string."""
    for owner in fields.items(pod, "metadata", "ownerReferences"):
        if owner["kind"] == "ReplicaSet":  # named DEPLOYMENT-HASH
            template_hash = fields.labels(pod).get("pod-template-hash")
            return str(owner["name"]).removesuffix(f"-{template_hash}")
        if owner["kind"] in {"StatefulSet", "DaemonSet"}:
            return str(owner["name"])

    return ""


def _is_first_replica(api: KubeClient, pod: Object) -> bool:
    """Return False for the later pods of a StatefulSet, which are replicas or have other data."""
    owners = fields.items(pod, "metadata", "ownerReferences")
    if not any(owner["kind"] == "StatefulSet" for owner in owners):
        return True

    name = _workload_name(pod)
    first_ordinal = 0
    for stateful_set in list_if_served(api, f"/apis/apps/v1/namespaces/{fields.namespace(pod)}/statefulsets"):
        if fields.name(stateful_set) == name:
            first_ordinal = fields.integer(stateful_set, "spec", "ordinals", "start")
            break

    return fields.name(pod) == f"{name}-{first_ordinal}"


def _is_running(pod: Object) -> bool:
    is_terminating = bool(fields.text(pod, "metadata", "deletionTimestamp"))
    return fields.text(pod, "status", "phase") == "Running" and not is_terminating


def _choose_container(pod: Object, entry: CommandSourceConfig) -> Object:
    """Return the configured container, else the first one that writes to a claim, else the first one."""
    containers: list[Object] = fields.items(pod, "spec", "containers")
    if entry.container:
        all_containers = [*containers, *fields.items(pod, "spec", "initContainers")]
        containers = [container for container in all_containers if container["name"] == entry.container]

    if not containers:
        raise SourceFailed(f"pod {entry.namespace}/{fields.name(pod)} has no container {entry.container}", final=True)

    try:
        find_preset(entry.preset)
    except ConfigurationError as error:  # one mistyped entry must not cost the other sources their backup
        raise SourceFailed(error.message, error.hint, final=True) from error

    claim_volumes = pod_claims(pod)
    for container in containers:
        mounts = fields.items(container, "volumeMounts")
        if any(mount["name"] in claim_volumes and not mount.get("readOnly") for mount in mounts):
            return container

    return containers[0]


@dataclass(frozen=True)
class WorkloadPod:
    """The container in which the commands of a source run. Failures raise ``SourceFailed``."""

    api: KubeClient
    entry: CommandSourceConfig
    pod: Object
    container: Object
    other_passwords: OtherPasswords = field(default_factory=dict, repr=False)
    feed: PodFeed | None = None
    """Starts the commands on the pod's node, in the place of ``api``."""

    @property
    def preset(self) -> Preset:
        return find_preset(self.entry.preset)

    def data_volumes(self) -> set[str]:
        """Return the names of the pod's volumes that may hold the dumped data."""
        block_devices = fields.items(self.container, "volumeDevices")
        return {mount["name"] for mount in (*self._data_mounts(), *block_devices)}

    def _data_mounts(self) -> list[Object]:
        """Return the mounts of a known data directory, or else all writable mounts."""
        writable = [mount for mount in fields.items(self.container, "volumeMounts") if not mount.get("readOnly")]

        if self.preset.is_server:
            data_mounts = [mount for mount in writable if mount["mountPath"].startswith(_DATA_PATHS)]
            return data_mounts or writable

        return writable

    def claims(self) -> list[str]:
        """Return the names of the claims that may hold the dumped data."""
        return sorted({claim for volume, claim in pod_claims(self.pod).items() if volume in self.data_volumes()})

    def probe(self) -> bytes:
        """Check that the programs exist and that the database accepts the login. Return the start of the output."""
        with self._call("probe", *self._backup_arguments()) as running:
            return _drain_and_finish(running)

    def role(self) -> str:
        """Return what a database server says that it is: ``primary``, ``replica`` or ``peer``."""
        with self._call("role") as running:
            return _drain_and_finish(running).decode(errors="replace").strip()

    def try_dump(self) -> None:
        """Check that a dump starts, and discard it. A small one runs to its end."""
        self.probe()

        with self._call("backup") as running:  # the end of this block stops the dump
            size = 0
            while size < _TRIAL_BYTES and (block := os.read(running.fileno(), _BLOCK)):
                size += len(block)

            if size < _TRIAL_BYTES:
                _finish(running)

    def describe(self) -> CommandDetails:
        """Return what a restore needs to know about the container, and what its dump leaves out."""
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

        if version := _SERVER_VERSION.match(" ".join(report.texts("server"))):
            details = details.replace(server=version["program"], series=version["series"])

        return details.replace(
            server_arguments=report.texts("argument"),
            datasets=report.names("dataset"),
            incomplete_datasets=report.names("incomplete"),
            lists_all_datasets=report.ends_with("no further datasets"),
            gaps={_gap_name(text): text for text in report.texts("warning")},
        )

    def list_datasets(self) -> CommandDetails:
        """Return the details that a backup would record now, without the counts, which take a full dump."""
        details = self.describe()
        if not self.preset.list_in_dump:
            return details

        with self._call("backup") as running:  # the end of this block stops the dump
            try:
                datasets = self.preset.list_in_dump(buffered(PipeReader(running.fileno())))
            except VerificationFailed as error:
                _drain_and_finish(running)  # raises the command's own error, which is more specific
                raise SourceFailed(error.message, error.hint) from error

        return details.replace(datasets=sorted(datasets))

    def drop(self, dataset: str) -> None:
        """Delete a database, or a collection of MongoDB, if it exists."""
        with self._call("drop", dataset) as running:
            _drain_and_finish(running)

    def free_bytes(self) -> int | None:
        """Return the free space in the directory that receives a dump, or None if the container does not report it."""
        argv = CUSTOM_COMMANDS.command("room")  # this script needs no login
        with suppress(SourceFailed), self._execute(argv) as running:
            if available := _AVAILABLE_SPACE.search(_drain_and_finish(running)):
                return int(available["kibibytes"]) * 1024

        return None

    @contextmanager
    def dump(self) -> Iterator[FilteredStream]:
        """Stream a dump, which is checked and counted on its way. ``DumpSummary.of`` returns the result."""
        # A Redis snapshot cannot be counted as it passes, so Redis itself is queried before and after the dump.
        counts_before = self.preset.count_in_server(self.probe()) if self.preset.count_in_server else {}

        with self._call("backup", *self._backup_arguments()) as running:

            def forward_and_count(write: Write) -> dict[str, Any]:
                output: TarInput = PipeReader(running.fileno())
                if self.preset.rewrite:
                    output = RewrittenDump(output, self.preset.rewrite)

                reader = TeeReader(output, write)
                contents = read_dump(self.preset.read, reader)
                counts = contents.counts
                if counts_before:  # the snapshot was taken at some time between two counts
                    counts = _lower_counts(counts_before, self.count())

                return DumpSummary(counts, sorted(contents.datasets), reader.size)._asdict()

            with background_stream(forward_and_count, stop=running.abort, finish=lambda: _finish(running)) as stream:
                yield stream

    def count(self) -> Mapping[str, int]:
        """Return the records by table, as a backup would count them now. For most presets, that takes a full dump."""
        if self.preset.count_in_server:
            return self.preset.count_in_server(replace(self, feed=None).probe())
        if self.feed:
            return self._count_on_node()

        with self.dump() as stream:
            _drain(stream)
            stream.finish()
            return DumpSummary.of(stream).counts

    def _count_on_node(self) -> Mapping[str, int]:
        """Have the agent read the dump, so that only the counts reach this machine."""
        summary = (f"{count_as_json.__module__}:{count_as_json.__name__}", self.preset.read.__name__)

        with self._call("backup", summary=summary) as running:
            output = buffered(PipeReader(running.fileno())).read()
            _finish(running)

        counted = _CountedOnNode.model_validate_json(output)
        if counted.problem:
            raise SourceFailed(counted.problem)
        return counted.counts

    @contextmanager
    def replace_data(
        self, send: Callable[[PodProcess], None], *, size: int, details: CommandDetails, save: SavePolicy
    ) -> Iterator[ScriptReport]:
        """Load the ``size`` bytes that ``send`` writes, and yield the report. Verify the result inside the block.

        Unless the block completes, the pod reverts to the saved data, even if drkit is killed: see ``replace.sh``.
        """
        arguments = self._replace_arguments(size, details, save)
        with self._call("replace", *arguments, stdin=True) as running:
            _send_input(running, send)
            report = _wait_until_loaded(running)

            try:
                yield report
            except (SourceFailed, VerificationFailed) as error:
                revert_messages = _revert(running)
                message = "; ".join([error.message, *revert_messages])
                raise SourceFailed(message, error.hint, transient=error.transient) from error

            running.write(b"commit\n")
            _drain_and_finish(running)

    def set_passwords(self, passwords: Mapping[str, str], *, changed: Collection[str]) -> list[str]:
        """Give passwords to the accounts that the image has created, and return the variables of those that got one.

        Args:
            passwords: by one of the preset's ``password_variables``. None may contain a line break.
            changed: the variables whose password is set even if the container has that value.
        """
        lines = [f"{name} {'yes' if name in changed else 'no'} {password}\n" for name, password in passwords.items()]

        with self._call("set_passwords", stdin=True) as running:
            _send_input(running, lambda program: program.write("".join([*lines, "\n"]).encode()))
            return ScriptReport(_drain_and_finish(running)).texts("changed")

    def replace_users(self, documents: bytes) -> None:
        """Replace some users of MongoDB with these BSON documents from ``admin.system.users``. The others stay."""
        with self._call("replace_users", str(len(documents)), stdin=True) as running:
            _send_input(running, lambda program: program.write(documents))
            _drain_and_finish(running)

    def _replace_arguments(self, size: int, details: CommandDetails, save: SavePolicy) -> list[str]:
        """Return the arguments of the function ``replace`` in ``replace.sh``."""
        source_id = hashlib.sha256(self.entry.source.encode()).hexdigest()[:12]
        return [
            source_id,
            str(size),
            save,
            self._volume_for_saved_data(),
            shlex.join(self._backup_arguments()),
            shlex.join(self._restore_arguments(details)),
        ]

    def _volume_for_saved_data(self) -> str:
        """Return the mount path of a claim that can keep the saved data during a load, or an empty string."""
        # The user's commands may archive or empty any volume, and the saved data with it.
        if not self.preset.is_server:
            return ""

        for mount in self._data_mounts():
            if mount["name"] in pod_claims(self.pod):
                return str(mount["mountPath"])
        return ""

    def _backup_arguments(self) -> list[str]:
        if self.entry.commands:
            return self.entry.commands.backup
        return []

    def _restore_arguments(self, details: CommandDetails) -> list[str]:
        if self.entry.commands:
            return self.entry.commands.restore
        return details.load_arguments

    @contextmanager
    def _call(
        self, function: str, *arguments: str, stdin: bool = False, summary: Sequence[str] = ()
    ) -> Iterator[PodProcess]:
        """Start a function of the preset's script, with what ``login.sh`` needs."""
        login = {
            "configured_user": self.entry.user,
            "configured_variable": self.entry.password_env,
            "configured_FILE": self.entry.password_file,
            "configured_port": self.entry.port,
        }
        argv = self.preset.command(function, *arguments, variables=login)
        if stdin:
            argv = terminate_on_eof(argv)

        with (
            blaming_stopped_container(self.pod, self.container),
            self._execute(argv, stdin=stdin, summary=summary) as running,
        ):
            if self.preset.is_server:
                with suppress(SourceFailed):  # the exit status has the reason
                    running.write(self._password_options() + server_options(self.container))
            yield running

    def _password_options(self) -> bytes:
        lines = [
            f"other-password {variable} {password}\n"
            for variable, passwords in self.other_passwords.items()
            for password in passwords
        ]
        return "".join(lines).encode()

    def _execute(
        self, argv: list[str], *, stdin: bool = False, summary: Sequence[str] = ()
    ) -> AbstractContextManager[PodProcess]:
        executor: PodExecutor = replace(self.feed, summary=summary) if self.feed else self.api
        return executor.execute(self.entry.namespace, fields.name(self.pod), self.container["name"], argv, stdin=stdin)


def innermost_mount(mounts: list[Object], path: str) -> Object | None:
    """Return the mount that has a file, or None if the file is outside of all these mounts."""
    innermost = None
    for mount in sorted(mounts, key=lambda mount: len(mount["mountPath"])):
        directory = mount["mountPath"].rstrip("/")
        if f"{path}/".startswith(f"{directory}/"):
            innermost = mount

    return innermost


def _lower_counts(before: Mapping[str, int], after: Mapping[str, int]) -> dict[str, int]:
    return {table: min(count, before[table]) for table, count in after.items() if table in before}


def _send_input(running: PodProcess, send: Callable[[PodProcess], None]) -> None:
    try:
        send(running)
    except SourceFailed:
        with suppress(SourceFailed):
            running.close_stdin()
        _drain_and_finish(running)  # raises the command's own error, which is more specific
        raise


def _wait_until_loaded(running: PodProcess) -> ScriptReport:
    # The report is limited in size, so the end of the output is kept separately.
    report = b""
    last_bytes = b"\n"

    while not last_bytes.endswith(_LOADED):
        block = os.read(running.fileno(), _BLOCK)
        if not block:
            _finish(running)
            raise SourceFailed("the load ended without a result", "check the pod: kubectl logs")

        report += block[: _MAX_REPORT_BYTES - len(report)]
        last_bytes = (last_bytes + block)[-len(_LOADED) :]

    return ScriptReport(report)


def _revert(running: PodProcess) -> list[str]:
    """Have the pod revert to the saved data, and return its messages about that, if any."""
    running.write(b"revert\n")

    output = _drain_and_finish(running).decode(errors="replace")
    return public_command_output(output.strip()).splitlines()


def _drain_and_finish(running: PodProcess) -> bytes:
    start = _drain(running)
    _finish(running)
    return start


def _drain(running: PodProcess | FilteredStream) -> bytes:
    """Read the output to its end, and return only its start."""
    start = b""
    while block := os.read(running.fileno(), _BLOCK):
        start += block[: _BLOCK - len(start)]
    return start


def _finish(running: PodProcess) -> None:
    """Raise ``SourceFailed`` if the command has failed, without the secrets and rows that its stderr may quote."""
    try:
        running.finish()
    except PodProgramFailed as error:
        error.replace_message(f"{error.summary}\n{public_command_output(error.output)}".rstrip())
        raise


def _gap_name(text: str) -> str:
    """Return a name such as ``the-events-are-left-out``, from the part of a text before its reason."""
    subject = re.split(r"[:;,]", text, maxsplit=1)[0]
    return "-".join(re.findall(r"[\w.]+", subject))

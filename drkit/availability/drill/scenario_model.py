"""The models of a scenario file and its fault kinds. A scenario is independent of any particular cluster.

This scenario powers a worker off for two minutes, and allows the pages an outage (*window*) of 15 seconds::

    title: A worker loses power
    probes:
      - {kind: http, window: 15s}
    faults:
      - {fault: power-off, on: {node: worker}, duration: 2m}

When a drill is planned, each fault becomes one ``Injection`` for each node or pod that ``on`` selects.
``Injection.options`` has all fields of the kind's option model, with times in seconds and sizes in bytes.
``drkit.availability.drill.choose_targets`` adds the fields of ``FaultKind.discovered``, which it takes from the
cluster. A fault reads its options back with the same models.

The docstrings of the models and their fields are the descriptions in ``chaos/scenario.schema.json``.
"""

from __future__ import annotations

import re
from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self, Union, cast
from urllib.parse import urlsplit

from pydantic import (
    AfterValidator,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationInfo,
    WithJsonSchema,
    create_model,
    field_validator,
    model_validator,
)

from drkit.availability.drill.resolved_scenario import NOTHING_LOST, ONE_PRIMARY, PROBE_KINDS, SQL_WRITE
from drkit.common.values import Value
from drkit.config.health_section import HealthUrl
from drkit.config.sections import Model
from drkit.config.time_formats import DURATION_PATTERN, try_parse_duration

_BYTES_PER_UNIT = {"": 1, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40}
_SIZE = re.compile(rf"([0-9]{{1,15}}) ?({'|'.join(_BYTES_PER_UNIT)})")
"""A number and a unit, such as ``64Mi``. The groups have no names, because the JSON schema contains the pattern."""

MAX_SECONDS = 86400.0
MAX_BYTES = 2**50

_TIME_SCHEMA = {
    "anyOf": [
        {"type": "number", "minimum": 0, "maximum": MAX_SECONDS},
        {"type": "string", "pattern": f"^(?:{DURATION_PATTERN})$"},
    ]
}
_SIZE_SCHEMA = {
    "anyOf": [
        {"type": "integer", "minimum": 0, "maximum": MAX_BYTES},
        {"type": "string", "pattern": f"^{_SIZE.pattern}$"},
    ]
}

# The values of FaultKind.target_type.
NODE = "node"
POD = "pod"

MAX_PROBES = 20
MAX_FAULTS = 10

_HOST = r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?"
_ADDRESS = re.compile(rf"({_HOST}|\[[0-9A-Fa-f:.]+\]):(?P<port>[0-9]{{1,5}})")
"""Such as ``db.example:5432`` or ``[2001:db8::1]:443``."""
_MAX_PORT = 65535

Host = Annotated[str, Field(pattern=rf"^{_HOST}\.?$", max_length=253)]
ClusterName = Annotated[str, Field(pattern=r"^[a-z0-9.-]+/[a-z0-9.-]+$", max_length=320)]
SuiteName = Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9-]*$", max_length=63)]


def parse_seconds(value: Any) -> float:
    """Convert a number or a string such as ``15s`` to seconds.

    Raises:
        ValueError: the value is malformed or not between 0 and one day.
    """
    parsed = try_parse_duration(value)
    if parsed is None or not 0 <= parsed <= MAX_SECONDS:
        raise ValueError("expected a time up to a day, in seconds or such as 15s, 200ms, 2m")

    return parsed


def parse_bytes(value: Any) -> int:
    """Convert a number or a string such as ``64Mi`` to bytes.

    Raises:
        ValueError: the value is malformed or out of range.
    """
    parsed: int | None = None
    if isinstance(value, int) and not isinstance(value, bool):
        parsed = value
    elif isinstance(value, str) and (match := _SIZE.fullmatch(value)):
        number, unit = match.groups()
        parsed = int(number) * _BYTES_PER_UNIT[unit]

    if parsed is None or not 0 <= parsed <= MAX_BYTES:
        raise ValueError("expected a number of bytes, or such as 64Mi, 1Gi")

    return parsed


def _require_positive(value: float) -> float:
    if value <= 0:
        raise ValueError("expected more than 0 seconds")

    return value


Seconds = Annotated[float, BeforeValidator(parse_seconds), WithJsonSchema(_TIME_SCHEMA)]
PositiveSeconds = Annotated[Seconds, AfterValidator(_require_positive)]
Bytes = Annotated[int, BeforeValidator(parse_bytes), WithJsonSchema(_SIZE_SCHEMA)]


class FaultOptions(Model):
    """Base class of fault options. Field docstrings become descriptions in the JSON schema."""

    model_config = ConfigDict(use_attribute_docstrings=True)


class NoOptions(FaultOptions):
    """This fault has no options."""


class FillDiskOptions(FaultOptions):
    """The file system to fill and the space to leave free."""

    path: str = Field(default="/var/lib/rancher", pattern=r"^(/[A-Za-z0-9._-]+)+$")
    """A directory on the file system to fill."""
    leave_bytes: Bytes = 0


class KillProcessOptions(FaultOptions):
    """The process and the signal. Embedded ``etcd`` is k3s itself; ``postgres`` is the node's postmaster."""

    process: Literal["etcd", "k3s", "containerd", "postgres"]
    signal: Literal["KILL", "TERM", "STOP"] = "KILL"
    """``STOP`` freezes the process until the revert."""


class StallOptions(FaultOptions):
    """How long the node stands still. The rest of the fault's duration shows how the cluster reacts."""

    seconds: Annotated[PositiveSeconds, Field(le=20)] = 3.0


class RestartServiceOptions(FaultOptions):
    """The systemd unit to restart. On an agent, ``k3s`` stands for ``k3s-agent``."""

    unit: str = Field(default="k3s", pattern=r"^[A-Za-z0-9][A-Za-z0-9:_.@-]*$", max_length=200)


class DeletePodOptions(FaultOptions):
    """How the pod is terminated."""

    grace: int | None = Field(default=None, ge=0, le=3600)
    """The grace period in seconds. Defaults to the pod's own."""


class Peers(Value):
    """The discovered options of a fault that isolates a node from the other nodes."""

    peers: list[str] = []
    """Their addresses and pod ranges: ``["10.0.0.3", "10.42.1.0/24"]``."""


class ApiEndpoints(Value):
    """The discovered options of a fault that blocks all API servers."""

    servers: list[str] = []
    """Such as ``["10.0.0.2:6443"]``."""


class ApiEndpointsByServer(Value):
    """The discovered options of a fault that blocks one API server."""

    each_server: list[list[str]]
    """One list of API endpoints for each k3s server."""


@dataclass(frozen=True)
class FaultKind:
    """The definition of a fault kind.

    Attributes:
        target_type: ``node`` or ``pod``.
        options: the model of the options that a scenario can set.
        discovered: the model of the options that are filled in from the cluster.
        spares_etcd: an etcd member on the node keeps running. By default, it counts as down for the quorum.
        fits_external_etcd: the target may be a machine of an external etcd, which is no node.
        needs_balancer: the node must be a target of the load balancer.
        needs_remote_api: the node must not serve the API itself.
        cordons: the revert makes the node schedulable, so it must not be cordoned before.
        evicts: the node's pods are evicted, which a PodDisruptionBudget can delay.
    """

    description: str
    target_type: str
    options: type[FaultOptions] = NoOptions
    discovered: type[Peers | ApiEndpoints | ApiEndpointsByServer] | None = None

    _: KW_ONLY
    spares_etcd: bool = False
    fits_external_etcd: bool = False
    needs_balancer: bool = False
    needs_remote_api: bool = False
    cordons: bool = False
    evicts: bool = False

    @property
    def spares_node(self) -> bool:
        """Whether the node keeps serving, as when a single pod is deleted."""
        return self.target_type == POD


FAULT_KINDS: dict[str, FaultKind] = {
    "power-off": FaultKind("power the machine off, then on again", NODE),
    "detach": FaultKind(
        "remove the node from the load balancer's targets", NODE, spares_etcd=True, needs_balancer=True
    ),
    "isolate": FaultKind("block traffic between the node and its peers", NODE, discovered=Peers),
    "isolate-from-api": FaultKind(
        "block traffic between the node and all API servers",
        NODE,
        discovered=ApiEndpoints,
        spares_etcd=True,
        needs_remote_api=True,
    ),
    "block-client": FaultKind(
        "block traffic between the node and its current API server",
        NODE,
        discovered=ApiEndpointsByServer,
        spares_etcd=True,
        needs_remote_api=True,
    ),
    "fill-disk": FaultKind("fill a file system on the node", NODE, FillDiskOptions),
    "kill-process": FaultKind(
        "send a signal to a process on the node", NODE, KillProcessOptions, fits_external_etcd=True
    ),
    "stall": FaultKind("stop k3s and all pods on the node for a few seconds", NODE, StallOptions),
    "restart-service": FaultKind(
        "restart a systemd service on the node", NODE, RestartServiceOptions, fits_external_etcd=True
    ),
    "upgrade-k3s": FaultKind("upgrade k3s on the node, as its installer does", NODE),
    "delete-pod": FaultKind(
        "delete a pod, which its controller then replaces", POD, DeletePodOptions, spares_etcd=True
    ),
    "cordon": FaultKind("mark the node unschedulable", NODE, spares_etcd=True, cordons=True),
    "drain": FaultKind("cordon the node and evict its pods", NODE, spares_etcd=True, cordons=True, evicts=True),
    "reboot": FaultKind(
        "detach and drain the node, shut it down, then start it again", NODE, cordons=True, evicts=True
    ),
}


def _validate_address(value: str) -> str:
    match = _ADDRESS.fullmatch(value)
    if match is None or not 1 <= int(match["port"]) <= _MAX_PORT:
        raise ValueError("expected HOST:PORT, such as 198.51.100.7:443")

    return value


def validate_url(value: str) -> str:
    """Return the URL if a probe can use it.

    Raises:
        ValueError: the URL is not HTTP(S), or has credentials, which would end up in the record.
    """
    try:
        parts = urlsplit(value)
        _ = parts.port  # urlsplit validates the port only when it is read
    except ValueError:
        raise ValueError("expected a URL such as https://docfast.example/health") from None

    is_http = parts.scheme in {"http", "https"}
    has_valid_characters = value.isprintable() and " " not in value
    if not (is_http and parts.hostname and has_valid_characters):
        raise ValueError("expected a URL such as https://docfast.example/health")

    if parts.username is not None or parts.password is not None:
        raise ValueError("expected no user and no password in the URL: it is written into the drill's record")

    return value


Address = Annotated[str, AfterValidator(_validate_address)]
Url = Annotated[str, AfterValidator(validate_url)]


class ScenarioModel(Model):
    """Base class of scenario models. Field docstrings become descriptions in the JSON schema."""

    model_config = ConfigDict(use_attribute_docstrings=True)


class ProbeSpec(ScenarioModel):
    """The settings common to all probes."""

    kind: str
    name: str | None = Field(default=None, pattern=r"^[A-Za-z0-9][A-Za-z0-9 ._/:-]*$", max_length=100)
    """The name in reports. Derived from the endpoint by default."""
    every: Annotated[PositiveSeconds, Field(ge=0.02)] = 0.2
    """The interval between requests, regardless of responses."""
    timeout: Annotated[PositiveSeconds, Field(le=60)] = 2.0
    """The time after which a request fails."""
    window: Seconds | None = None
    """The goal for the sum of the outages, which a baseline replaces. Without it, the probe is only recorded."""
    session: bool = False
    """Whether to use one long-lived connection in addition to new ones."""


class HttpProbeSpec(ProbeSpec):
    """A URL that must respond."""

    kind: Literal["http"]
    url: Url | None = None
    """Defaults to every URL under ``health:`` in drkit.yaml. Those of TCP services become ``tcp`` probes."""
    address: Address | None = None
    """Overrides name resolution, for example to test one of several load balancers."""
    session: bool = True


class TcpProbeSpec(ProbeSpec):
    """A port that must accept connections, and answer with ``expect`` if that is set."""

    kind: Literal["tcp"]
    address: Address
    expect: str = ""
    """A text that the service must send. Without it, a load balancer passes even if it has no target."""
    send: str = ""
    """A text to send first."""
    proxy_protocol: bool = False
    """Whether to start with a PROXY header, as a load balancer would."""
    tls: Host | None = None
    """Use TLS, and verify the certificate for this name. Not with ``proxy_protocol``."""

    @model_validator(mode="after")
    def _reject_header_inside_tls(self) -> Self:
        if self.tls and self.proxy_protocol:
            raise ValueError("expected either tls or proxy_protocol")

        return self

    @classmethod
    def of_health(cls, check: HealthUrl) -> Self:
        """Return the probe for a ``tcp://`` or ``tls://`` entry under ``health:``."""
        parts = urlsplit(check.url)
        options = check.model_dump(exclude={"url"})
        tls_name = parts.hostname if parts.scheme == "tls" else None

        return cls(kind="tcp", address=parts.netloc, tls=tls_name, **options)


class SqlProbeSpec(ProbeSpec):
    """The settings common to SQL probes. ``cluster`` defaults to each CloudNativePG cluster in turn.

    Probes use a temporary database. A scenario cannot select an application's database.
    """

    cluster: ClusterName | None = None
    session: bool = True
    via: Literal["unaffected", "affected"] = "unaffected"
    """Tunnel through an ``unaffected`` node, or the ``affected`` one to share its partition."""


class SqlReadProbeSpec(SqlProbeSpec):
    """A query that must be answered."""

    kind: Literal["sql-read"]
    through: Literal["pooler", "service", "replicas"] | None = None
    """``replicas`` is the ``-ro`` Service. Defaults to the pooler if there is one, otherwise to ``-rw``."""


class SqlWriteProbeSpec(SqlProbeSpec):
    """A write that must be acknowledged and must not be lost."""

    kind: Literal["sql-write"]
    through: Literal["pooler", "service"] | None = None


class KubeApiProbeSpec(ProbeSpec):
    """The ``/readyz`` endpoint of the API.

    ``at`` selects the API server of the ``kubeconfig``, ``each`` API server, the ``unaffected`` ones, or the affected
    worker's local proxy (``client``).
    """

    kind: Literal["kube-api"]
    at: Literal["kubeconfig", "each", "unaffected", "client"] = "kubeconfig"
    session: bool = True


class DnsProbeSpec(ProbeSpec):
    """A name that the cluster's DNS service must resolve, over TCP."""

    kind: Literal["dns"]
    host: Host = "kubernetes.default.svc.cluster.local."


AnyProbe = Annotated[
    HttpProbeSpec | TcpProbeSpec | SqlReadProbeSpec | SqlWriteProbeSpec | KubeApiProbeSpec | DnsProbeSpec,
    Field(discriminator="kind"),
]


class NodeSelector(ScenarioModel):
    """Selects a node: by default the first eligible match by name.

    - ``worker``: a node without the control plane, preferably without a PostgreSQL primary.
    - ``worker-with-primary``, ``with-primary``: the node of the PostgreSQL primary.
    - ``control-plane``, ``etcd``: a node with that role, or a machine in ``cluster.etcd``.
    - ``any``: any node, k3s servers first.
    """

    node: Literal["worker", "worker-with-primary", "with-primary", "control-plane", "etcd", "any"]
    name: str | None = Field(default=None, pattern=r"^[a-z0-9][a-z0-9.-]*$", max_length=253)
    """Select only the node with this name."""
    cluster: ClusterName | None = None
    """The PostgreSQL cluster. Defaults to each in turn."""
    which: Literal["first", "each"] = "first"
    """``each`` targets all matches in turn. ``after`` then counts from the end of the previous fault."""
    of_at_least: int = Field(default=1, ge=1, le=99)
    """The minimum number of matching nodes that the scenario requires."""


class PodSelector(ScenarioModel):
    """Selects a pod: by default the first ready match by name. ``any`` requires ``labels``."""

    pod: Literal["primary", "replica", "pooler", "coredns", "any"]
    namespace: str | None = Field(default=None, pattern=r"^[a-z0-9][a-z0-9-]*$", max_length=63)
    labels: dict[str, str] = Field(default={}, validate_default=True)
    cluster: ClusterName | None = None
    """The PostgreSQL cluster. Defaults to each in turn."""
    which: Literal["first", "each", "all"] = "first"
    """``each`` targets all matches in turn, ``all`` targets them at once."""
    of_at_least: int = Field(default=1, ge=1, le=99)

    @field_validator("labels")
    @classmethod
    def _require_labels(cls, labels: dict[str, str], info: ValidationInfo) -> dict[str, str]:
        if info.data.get("pod") == "any" and not labels:
            raise ValueError("expected labels, such as {app: docfast}: otherwise every pod of the cluster matches")

        return labels


Selector = NodeSelector | PodSelector


class FaultSpec(ScenarioModel):
    """Base class of the generated fault models, which narrow ``on`` and ``options``."""

    fault: str
    on: Selector
    """The target."""
    after: Seconds = 0.0
    """The time since the previous injection, or since the steady state for the first."""
    duration: PositiveSeconds = 60.0
    """The time until the revert. The drill waits this long even if there is nothing to revert."""
    options: FaultOptions = NoOptions()
    """The options of this fault kind."""


def _fault_model(kind: str) -> type[FaultSpec]:
    """Generate the model of one fault kind, such as ``PowerOffFault``, with its own selector and options."""
    definition = FAULT_KINDS[kind]
    name = "".join(word.capitalize() for word in kind.split("-")) + "Fault"

    # pydantic takes each field as its type and its default, where an ellipsis makes the field required.
    selector = PodSelector if definition.target_type == POD else NodeSelector
    default_options = definition.options() if _has_valid_defaults(definition.options) else ...
    fields: dict[str, Any] = {
        "fault": (Literal[kind], ...),
        "on": (selector, ...),
        "options": (definition.options, default_options),
    }

    # A generated class has no source, and pydantic's search for its docstrings is slow.
    config = {"use_attribute_docstrings": False}
    model = create_model(name, __base__=FaultSpec, __doc__=definition.description, __cls_kwargs__=config, **fields)
    return cast("type[FaultSpec]", model)


def _has_valid_defaults(options: type[FaultOptions]) -> bool:
    try:
        options()
    except ValueError:
        return False

    return True


FAULTS: dict[str, type[FaultSpec]] = {kind: _fault_model(kind) for kind in FAULT_KINDS}

# A type checker cannot see generated classes, so it gets their base class instead of their union.
if TYPE_CHECKING:
    AnyFault = FaultSpec
else:
    AnyFault = Annotated[Union[tuple(FAULTS.values())], Field(discriminator="fault")]  # noqa: UP007 - built at run time


_DATABASE_ROLES = frozenset({"worker-with-primary", "with-primary", "primary", "replica", "pooler"})
"""The roles in selectors that refer to a PostgreSQL cluster."""
_WRITE_INVARIANTS = frozenset({NOTHING_LOST, ONE_PRIMARY})
"""The invariants that only a write probe can check."""


def _targets_unnamed_database(fault: FaultSpec) -> bool:
    selector = fault.on
    role = selector.node if isinstance(selector, NodeSelector) else selector.pod
    return role in _DATABASE_ROLES and selector.cluster is None


def _probes_unnamed_database(probe: ProbeSpec) -> bool:
    return isinstance(probe, SqlProbeSpec) and probe.cluster is None


class SteadyState(ScenarioModel):
    """How long every probe has to succeed before the first fault."""

    seconds: PositiveSeconds = Field(default=15.0, alias="for")


class Scenario(ScenarioModel):
    """A scenario file. The scenario is named after the file, without ``.yaml``."""

    title: str = Field(min_length=1, max_length=100)
    description: str = Field(default="", max_length=2000)
    """The claim that the scenario tests."""
    suite: tuple[SuiteName, ...] = ()
    """The suites that include the scenario, as in `drkit drill run --suite nightly`."""
    steady: SteadyState = SteadyState()
    probes: list[AnyProbe] = Field(min_length=1, max_length=MAX_PROBES)
    """The requests that simulate users throughout the drill."""
    faults: list[AnyFault] = Field(min_length=1, max_length=MAX_FAULTS)
    during: Literal["backup"] | None = None
    """Run `drkit backup` during the faults. The backup must succeed."""
    expect: tuple[Literal["promoted", "rescheduled"], ...] = ()
    """The events that must occur."""
    invariants: tuple[
        Literal["no acknowledged write lost", "one primary", "patches kept", "no failover or eviction"], ...
    ] = ()
    """The invariants that must hold at the end. Only patches that were applied at the start are checked."""
    needed: int = Field(default=25, ge=1, le=1000)
    """The number of consecutive successes that end an outage (5 seconds at the default rate).

    With too few, one dead endpoint out of two splits a long outage into short ones that each fit the window.
    """
    settle: PositiveSeconds = 300.0
    """How long the cluster may take to recover after the last revert."""
    disposable_only: bool = False
    """Refuse the scenario on a cluster that is not disposable, regardless of ``drills.allow``."""

    @property
    def needs_database(self) -> bool:
        """Whether a probe or a fault needs a PostgreSQL cluster and names none."""
        return any(map(_targets_unnamed_database, self.faults)) or any(map(_probes_unnamed_database, self.probes))

    def without_database(self) -> Scenario:
        """Return what is left to measure on a cluster without PostgreSQL.

        If no probe would be left, the scenario stays as it is. Planning then reports the missing PostgreSQL cluster.
        """
        probes = [probe for probe in self.probes if not _probes_unnamed_database(probe)]
        if not probes:
            return self

        invariants = tuple(name for name in self.invariants if name not in _WRITE_INVARIANTS)
        return self.model_copy(update={"probes": probes, "invariants": invariants})

    def without_pages(self) -> Scenario:
        """Return the scenario without its HTTP probes."""
        probes = [probe for probe in self.probes if not isinstance(probe, HttpProbeSpec)]
        return self.model_copy(update={"probes": probes})

    @field_validator("probes")
    @classmethod
    def _names_are_unique(cls, probes: list[AnyProbe]) -> list[AnyProbe]:
        names = [probe.name for probe in probes if probe.name]
        duplicates = sorted({name for name in names if names.count(name) > 1})
        if duplicates:
            raise ValueError(f"expected each name once; {', '.join(duplicates)} appears twice")

        return probes

    @field_validator("invariants")
    @classmethod
    def _require_write_probe(cls, invariants: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
        probes = info.data.get("probes")
        if probes is None:  # they are invalid, which is reported already
            return invariants

        needs_writes = any(name in _WRITE_INVARIANTS for name in invariants)
        has_write_probe = any(probe.kind == SQL_WRITE for probe in probes)
        if needs_writes and not has_write_probe:
            raise ValueError("expected a probe of kind sql-write: this cannot be checked without writes")

        return invariants


TAGS = frozenset({*PROBE_KINDS, *FAULT_KINDS})
"""The union tags that pydantic adds to error locations. They are not keys in the file."""

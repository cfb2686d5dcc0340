"""The prober's configuration: each probe and the request that it sends.

Some values are secrets, so they are passed to the prober only as JSON through a pipe.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

from drkit.cluster.kube.kubeconfig import ApiAccess, ExecPlugin, KubeCredentials
from drkit.drill.resolved_scenario import CONTROL, DNS, HTTP, KUBE_API, SQL_READ, SQL_WRITE, TCP, Probe

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


MIN_SECONDS = 0.001
"""The lower limit of a probe's interval and timeout."""


@dataclass(frozen=True)
class ProbeAddress:
    """The address that a probe connects to.

    Attributes:
        host: an IP address, or a name that is resolved once before the first request. Requests rotate through the
            name's addresses of one family.
        tunnel: the name of a tunnel in the ``TunnelPool`` to connect through instead.
    """

    host: str
    port: int
    way: str = ""


@dataclass(frozen=True)
class HttpRequest:
    """An HTTP ``GET`` request.

    Attributes:
        url: an ``http`` or ``https`` URL. Its host is used for the ``Host`` header and certificate verification.
        connect: overrides the address to connect to.
        authority: the CA certificate as PEM. Empty for the system trust store.
        accept: the lowest and highest accepted status. Redirects are not followed. A redirect to HTTPS on the same host
            is a failure, because an ingress sends it even if its backend is down.
    """

    url: str
    connect: ProbeAddress | None = None
    authority: str = ""
    accept: tuple[int, int] = (200, 399)


@dataclass(frozen=True)
class TcpRequest:
    """A TCP connection with an optional exchange of text.

    Attributes:
        send: the text sent with each request.
        expect: the text required in each response, or once as a greeting if nothing is sent. If empty, connecting is
            enough. Required with a tunnel, whose local end always accepts connections.
    """

    connect: ProbeAddress
    say: str = ""
    expect: str = ""


@dataclass(frozen=True)
class SqlRequest:
    """A statement on the PostgreSQL table defined in ``drkit.drill.probes.write_ledger``.

    Attributes:
        run: the drill's id, stored in each row.
        connect: overrides the host and port of ``dsn``.
    """

    dsn: str = field(repr=False)
    run: str
    connect: ProbeAddress | None = None


@dataclass(frozen=True)
class KubeApiRequest:
    """A ``GET /readyz`` request with a kubeconfig's credentials, which are not refreshed during the drill.

    Attributes:
        connect: overrides the address to connect to.
    """

    access: ApiAccess
    connect: ProbeAddress | None = None


@dataclass(frozen=True)
class DnsRequest:
    """A DNS query.

    Attributes:
        record: the record type.
        tcp: use TCP instead of UDP. Required with a tunnel.
    """

    server: ProbeAddress
    name: str
    record: str = "A"
    tcp: bool = False


@dataclass(frozen=True)
class ControlRequest:
    """A loopback request to the prober's parent, which reveals problems on the local machine."""


AnyRequest = HttpRequest | TcpRequest | SqlRequest | KubeApiRequest | DnsRequest | ControlRequest

_REQUEST_TYPES: Mapping[str, type[AnyRequest]] = {
    HTTP: HttpRequest,
    TCP: TcpRequest,
    SQL_READ: SqlRequest,
    SQL_WRITE: SqlRequest,
    KUBE_API: KubeApiRequest,
    DNS: DnsRequest,
    CONTROL: ControlRequest,
}


@dataclass(frozen=True)
class ConfiguredProbe:
    """A probe and its request. Raises ``ValueError`` if the combination is invalid."""

    probe: Probe
    request: AnyRequest

    def __post_init__(self) -> None:
        if not isinstance(self.request, _REQUEST_TYPES.get(self.probe.kind, ())):
            raise ValueError(f"{self.probe.name}: wrong request type for a probe of kind {self.probe.kind}")  # noqa: TRY004 - a mismatch of values
        if self.probe.every < MIN_SECONDS or self.probe.timeout < MIN_SECONDS:
            raise ValueError(f"{self.probe.name}: every and timeout must be at least {MIN_SECONDS} seconds")
        address = self.request.connect if isinstance(self.request, TcpRequest) else None
        if address is not None and address.way and not self.request.expect:  # type: ignore[union-attr]
            raise ValueError(f"{self.probe.name}: a tunnel always accepts connections: set the response to expect")
        if isinstance(self.request, DnsRequest) and self.request.server.way and not self.request.tcp:
            raise ValueError(f"{self.probe.name}: a tunnel cannot carry UDP: use TCP")


@dataclass(frozen=True)
class ProberConfig:
    """Everything that the prober receives at startup.

    Attributes:
        start: the monotonic time at the start of the record.
        tunnels: the local address of each tunnel, or None if it is broken.
        control: the address of the parent's echo server.
    """

    record: Path
    start: float
    specs: tuple[ConfiguredProbe, ...]
    tunnels: Mapping[str, tuple[str, int] | None] = field(default_factory=dict)
    control: tuple[str, int] = ("127.0.0.1", 0)

    def as_json(self) -> dict[str, Any]:
        return {
            "record": str(self.record),
            "start": self.start,
            "askings": [{"probe": asdict(spec.probe), "how": _request_to_json(spec.request)} for spec in self.specs],
            "ways": self.tunnels,
            "control": self.control,
        }


def config_from_json(data: Mapping[str, Any]) -> ProberConfig:
    """Parse the output of ``ProberConfig.as_json``."""
    return ProberConfig(
        Path(data["record"]),
        data["start"],
        tuple(_spec_from_json(spec) for spec in data["askings"]),
        {name: None if address is None else _address_from_json(address) for name, address in data["ways"].items()},
        _address_from_json(data["control"]),
    )


def _spec_from_json(data: Mapping[str, Any]) -> ConfiguredProbe:
    probe = Probe(**data["probe"])
    kind, arguments = _REQUEST_TYPES[probe.kind], dict(data["how"])
    for name in ("connect", "server"):
        if isinstance(arguments.get(name), dict):
            arguments[name] = ProbeAddress(**arguments[name])
    if "accept" in arguments:
        arguments["accept"] = tuple(arguments["accept"])
    if "access" in arguments:
        arguments["access"] = _access_from_json(arguments["access"])
    return ConfiguredProbe(probe, kind(**arguments))


def _request_to_json(request: AnyRequest) -> dict[str, Any]:
    document = asdict(request)
    if isinstance(request, KubeApiRequest):
        document["access"] = _access_to_json(request.access)
    return document


def _access_to_json(access: ApiAccess) -> dict[str, Any]:
    credentials = access.credentials
    return {
        "server": access.server,
        "authority": access.authority.decode(errors="replace"),
        "server_name": access.server_name,
        "certificate": credentials.certificate.decode(errors="replace"),
        "key": credentials.key.decode(errors="replace"),
        "token": credentials.token,
        "token_file": None if credentials.token_file is None else str(credentials.token_file),
        "plugin": None
        if credentials.plugin is None
        else {attribute.name: getattr(credentials.plugin, attribute.name) for attribute in fields(ExecPlugin)},
    }


def _access_from_json(data: Mapping[str, Any]) -> ApiAccess:
    plugin = data["plugin"]
    token_file = data["token_file"]
    return ApiAccess(
        data["server"],
        data["authority"].encode(),
        data["server_name"],
        KubeCredentials(
            data["certificate"].encode(),
            data["key"].encode(),
            data["token"],
            None if token_file is None else Path(token_file),
            None if plugin is None else ExecPlugin(**{**plugin, "argv": tuple(plugin["argv"])}),
        ),
    )


def _address_from_json(pair: Sequence[Any]) -> tuple[str, int]:
    host, port = pair
    return str(host), int(port)


def config_secrets(config: ProberConfig) -> list[str]:
    """Return the secrets to redact, apart from those in connection strings."""
    secrets = []
    for spec in config.specs:
        if isinstance(spec.request, KubeApiRequest):
            credentials = spec.request.access.credentials
            secrets += [credentials.token, credentials.key.decode(errors="replace")]
    return [secret for secret in secrets if secret]

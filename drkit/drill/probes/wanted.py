"""The prober's configuration: each probe and the request that it sends.

Some values are secrets, so they are passed to the prober only as JSON through a pipe.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

from drkit.cluster.kubeconfig import Access, Credentials, Plugin
from drkit.drill import values
from drkit.drill.values import Probe

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


SHORTEST = 0.001
"""The lower limit of a probe's interval and timeout."""


@dataclass(frozen=True)
class Place:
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
class Http:
    """An HTTP ``GET`` request.

    Attributes:
        url: an ``http`` or ``https`` URL. Its host is used for the ``Host`` header and certificate verification.
        connect: overrides the address to connect to.
        authority: the CA certificate as PEM. Empty for the system trust store.
        accept: the lowest and highest accepted status. Redirects are not followed. A redirect to HTTPS on the same host
            is a failure, because an ingress sends it even if its backend is down.
    """

    url: str
    connect: Place | None = None
    authority: str = ""
    accept: tuple[int, int] = (200, 399)


@dataclass(frozen=True)
class Tcp:
    """A TCP connection with an optional exchange of text.

    Attributes:
        send: the text sent with each request.
        expect: the text required in each response, or once as a greeting if nothing is sent. If empty, connecting is
            enough. Required with a tunnel, whose local end always accepts connections.
    """

    connect: Place
    say: str = ""
    expect: str = ""


@dataclass(frozen=True)
class Sql:
    """A statement on the PostgreSQL table defined in ``drkit.drill.probes.ledger``.

    Attributes:
        run: the drill's id, stored in each row.
        connect: overrides the host and port of ``dsn``.
    """

    dsn: str = field(repr=False)
    run: str
    connect: Place | None = None


@dataclass(frozen=True)
class KubeApi:
    """A ``GET /readyz`` request with a kubeconfig's credentials, which are not refreshed during the drill.

    Attributes:
        connect: overrides the address to connect to.
    """

    access: Access
    connect: Place | None = None


@dataclass(frozen=True)
class Dns:
    """A DNS query.

    Attributes:
        record: the record type.
        tcp: use TCP instead of UDP. Required with a tunnel.
    """

    server: Place
    name: str
    record: str = "A"
    tcp: bool = False


@dataclass(frozen=True)
class Control:
    """A loopback request to the prober's parent, which reveals problems on the local machine."""


How = Http | Tcp | Sql | KubeApi | Dns | Control

_HOW: Mapping[str, type[How]] = {
    values.HTTP: Http,
    values.TCP: Tcp,
    values.SQL_READ: Sql,
    values.SQL_WRITE: Sql,
    values.KUBE_API: KubeApi,
    values.DNS: Dns,
    values.CONTROL: Control,
}


@dataclass(frozen=True)
class Asking:
    """A probe and its request. Raises ``ValueError`` if the combination is invalid."""

    probe: Probe
    how: How

    def __post_init__(self) -> None:
        if not isinstance(self.how, _HOW.get(self.probe.kind, ())):
            raise ValueError(f"{self.probe.name}: wrong request type for a probe of kind {self.probe.kind}")  # noqa: TRY004 - a mismatch of values
        if self.probe.every < SHORTEST or self.probe.timeout < SHORTEST:
            raise ValueError(f"{self.probe.name}: every and timeout must be at least {SHORTEST} seconds")
        address = self.how.connect if isinstance(self.how, Tcp) else None
        if address is not None and address.way and not self.how.expect:  # type: ignore[union-attr]
            raise ValueError(f"{self.probe.name}: a tunnel always accepts connections: set the response to expect")
        if isinstance(self.how, Dns) and self.how.server.way and not self.how.tcp:
            raise ValueError(f"{self.probe.name}: a tunnel cannot carry UDP: use TCP")


@dataclass(frozen=True)
class Order:
    """Everything that the prober receives at startup.

    Attributes:
        start: the monotonic time at the start of the record.
        tunnels: the local address of each tunnel, or None if it is broken.
        control: the address of the parent's echo server.
    """

    record: Path
    start: float
    askings: tuple[Asking, ...]
    ways: Mapping[str, tuple[str, int] | None] = field(default_factory=dict)
    control: tuple[str, int] = ("127.0.0.1", 0)

    def as_json(self) -> dict[str, Any]:
        return {
            "record": str(self.record),
            "start": self.start,
            "askings": [{"probe": asdict(spec.probe), "how": _to_json(spec.how)} for spec in self.askings],
            "ways": self.ways,
            "control": self.control,
        }


def from_json(data: Mapping[str, Any]) -> Order:
    """Parse the output of ``ProberConfig.as_json``."""
    return Order(
        Path(data["record"]),
        data["start"],
        tuple(_asking(spec) for spec in data["askings"]),
        {name: None if address is None else _where(address) for name, address in data["ways"].items()},
        _where(data["control"]),
    )


def _asking(data: Mapping[str, Any]) -> Asking:
    probe = Probe(**data["probe"])
    kind, arguments = _HOW[probe.kind], dict(data["how"])
    for name in ("connect", "server"):
        if isinstance(arguments.get(name), dict):
            arguments[name] = Place(**arguments[name])
    if "accept" in arguments:
        arguments["accept"] = tuple(arguments["accept"])
    if "access" in arguments:
        arguments["access"] = _access(arguments["access"])
    return Asking(probe, kind(**arguments))


def _to_json(how: How) -> dict[str, Any]:
    document = asdict(how)
    if isinstance(how, KubeApi):
        document["access"] = _access_to_json(how.access)
    return document


def _access_to_json(access: Access) -> dict[str, Any]:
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
        else {attribute.name: getattr(credentials.plugin, attribute.name) for attribute in fields(Plugin)},
    }


def _access(data: Mapping[str, Any]) -> Access:
    plugin = data["plugin"]
    token_file = data["token_file"]
    return Access(
        data["server"],
        data["authority"].encode(),
        data["server_name"],
        Credentials(
            data["certificate"].encode(),
            data["key"].encode(),
            data["token"],
            None if token_file is None else Path(token_file),
            None if plugin is None else Plugin(**{**plugin, "argv": tuple(plugin["argv"])}),
        ),
    )


def _where(pair: Sequence[Any]) -> tuple[str, int]:
    host, port = pair
    return str(host), int(port)


def registered(order: Order) -> list[str]:
    """Return the secrets to redact, apart from those in connection strings."""
    secrets = []
    for spec in order.askings:
        if isinstance(spec.how, KubeApi):
            credentials = spec.how.access.credentials
            secrets += [credentials.token, credentials.key.decode(errors="replace")]
    return [secret for secret in secrets if secret]

"""The prober's configuration: each probe and the request that it sends.

The *prober* is the child process that sends requests during a drill. Its parent builds these values. Some are secrets,
so they are passed only as JSON through a pipe.
"""

from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from pathlib import Path

from pydantic import ConfigDict

from drkit.availability.drill.resolved_scenario import CONTROL, DNS, HTTP, KUBE_API, SQL_READ, SQL_WRITE, TCP, Probe
from drkit.cluster.kube.kubeconfig import ApiAccess
from drkit.common.values import Value

MIN_SECONDS = 0.001
"""The lower limit of a probe's interval and timeout."""


@dataclass(frozen=True)
class ProbeAddress:
    """The address that a probe connects to.

    Attributes:
        host: an IP address, or a name that is resolved once before the first request. Requests rotate through the
            name's addresses of one family.
        tunnel: the name of an SSH tunnel in the parent's ``TunnelPool`` to use instead. Empty to connect directly.
    """

    host: str
    port: int
    tunnel: str = ""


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
        server_name: use TLS, and verify the certificate for this name. Empty for plain TCP.
        proxy_protocol: start each connection with a PROXY header.
    """

    connect: ProbeAddress
    send: str = ""
    expect: str = ""
    _: KW_ONLY
    server_name: str = ""
    proxy_protocol: bool = False


@dataclass(frozen=True)
class SqlRequest:
    """A statement on the PostgreSQL table defined in ``drkit.availability.drill.probes.database``.

    Attributes:
        dsn: a libpq connection string, including the password.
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
    """A query for the IPv4 address of ``name``, sent over TCP to the DNS server at ``server``."""

    server: ProbeAddress
    name: str


@dataclass(frozen=True)
class ControlRequest:
    """A loopback request to the prober's parent, which reveals problems on this machine."""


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
    """A probe and the request that it sends.

    Raises:
        ValueError: the request does not fit the probe's kind, a time is too short, or a TCP request through a tunnel
            expects no response.
    """

    probe: Probe
    request: AnyRequest

    def __post_init__(self) -> None:
        probe = self.probe
        request = self.request

        expected_type = _REQUEST_TYPES.get(probe.kind)
        fits_kind = expected_type is not None and isinstance(request, expected_type)
        if not fits_kind:
            raise ValueError(f"{probe.name}: wrong request type for a probe of kind {probe.kind}")

        if probe.every < MIN_SECONDS or probe.timeout < MIN_SECONDS:
            raise ValueError(f"{probe.name}: every and timeout must be at least {MIN_SECONDS} seconds")

        if isinstance(request, TcpRequest) and request.connect.tunnel and not request.expect:
            raise ValueError(f"{probe.name}: a tunnel always accepts connections: set the response to expect")


class ProberConfig(Value):
    """Everything that the prober receives at startup.

    Attributes:
        record: the file of the drill that results are appended to.
        start: the monotonic time at the start of the record.
        tunnels: the local address of each tunnel, or None if it is broken.
        control: the address of the parent's echo server.
    """

    # JSON does not name the type of a request. Pydantic finds it by the fields, so extra fields must not match.
    model_config = ConfigDict(extra="forbid", ser_json_bytes="base64", val_json_bytes="base64")

    record: Path
    start: float
    specs: tuple[ConfiguredProbe, ...]
    tunnels: Mapping[str, tuple[str, int] | None] = {}
    control: tuple[str, int] = ("127.0.0.1", 0)


class TunnelUpdate(Value):
    """The new local address of a tunnel that the parent has reopened."""

    tunnel: str
    address: tuple[str, int]


def config_secrets(config: ProberConfig) -> list[str]:
    """Return the secrets to redact. SQL passwords are left out, because ``SqlProbeClient`` registers those."""
    secrets = []
    for spec in config.specs:
        if isinstance(spec.request, KubeApiRequest):
            credentials = spec.request.access.credentials
            secrets += [credentials.token, credentials.key.decode(errors="replace")]

    return [secret for secret in secrets if secret]

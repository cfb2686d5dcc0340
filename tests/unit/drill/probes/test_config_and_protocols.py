"""Prober building blocks: configuration, error messages, SCRAM and PostgreSQL protocol parsing."""

from __future__ import annotations

import base64
import errno
import itertools
import json
import ssl
import struct
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cluster.kube.kubeconfig import ApiAccess, ExecPlugin, KubeCredentials
from drkit.common.errors import ConfigurationError
from drkit.drill.probes import scram, wire
from drkit.drill.probes.probe_client import LocalProberError, RequestFailed, failure_reason, sanitize_reason
from drkit.drill.probes.prober_config import (
    ConfiguredProbe,
    ControlRequest,
    DnsRequest,
    HttpRequest,
    KubeApiRequest,
    ProbeAddress,
    ProberConfig,
    SqlRequest,
    TcpRequest,
    config_from_json,
    config_secrets,
)
from drkit.drill.probes.sql_clients import split_dsn
from drkit.drill.probes.write_ledger import compact_rows
from drkit.drill.resolved_scenario import Probe
from drkit.postgres.connection import parse_dsn

if TYPE_CHECKING:
    from drkit.drill.probes.prober_config import AnyRequest


def probe(kind: str) -> Probe:
    return Probe(f"a {kind}", kind, "somewhere", 0.2, 1.0, 15.0, session=True)


def test_configuration_round_trips_through_json() -> None:
    token = ApiAccess("https://192.0.2.1:6443", b"authority", "kube", KubeCredentials(b"certificate", b"key", "token"))
    plugin = ApiAccess(
        "https://192.0.2.1:6443",
        b"",
        "",
        KubeCredentials(plugin=ExecPlugin(("/bin/who", "-x"), "client.…/v1", {"A": "b"})),
    )
    file = ApiAccess("https://192.0.2.1:6443", b"", "", KubeCredentials(token_file=Path("/run/token")))
    targets: list[tuple[str, AnyRequest]] = [
        (
            "http",
            HttpRequest("https://docfast.example/health", ProbeAddress("192.0.2.1", 443), "authority", (200, 204)),
        ),
        ("http", HttpRequest("http://docfast.example")),
        ("tcp", TcpRequest(ProbeAddress("", 0, "ssh"), expect="SSH-")),
        ("sql-read", SqlRequest("postgresql://a:secret@h/d", "run", ProbeAddress("", 0, "db"))),
        ("sql-write", SqlRequest("postgresql://a:secret@h/d", "run")),
        ("kube-api", KubeApiRequest(token, ProbeAddress("", 0, "api"))),
        ("kube-api", KubeApiRequest(plugin)),
        ("kube-api", KubeApiRequest(file)),
        ("dns", DnsRequest(ProbeAddress("10.43.0.10", 53, "dns"), "kubernetes.default", tcp=True)),
        ("control", ControlRequest()),
    ]
    probes = tuple(ConfiguredProbe(probe(kind), target) for kind, target in targets)
    config = ProberConfig(Path("/tmp/record"), 12.5, probes, {"db": ("127.0.0.1", 7), "api": None}, ("127.0.0.1", 9))
    assert config_from_json(json.loads(json.dumps(config.as_json()))) == config
    assert config_secrets(config) == ["token", "key"]
    assert "secret" not in repr(config)


def test_inconsistent_probe_configuration_is_rejected() -> None:
    with pytest.raises(ValueError, match="wrong request type"):
        ConfiguredProbe(probe("tcp"), ControlRequest())
    with pytest.raises(ValueError, match="tunnel always accepts connections"):
        ConfiguredProbe(probe("tcp"), TcpRequest(ProbeAddress("", 0, "way")))
    with pytest.raises(ValueError, match="cannot carry UDP"):
        ConfiguredProbe(probe("dns"), DnsRequest(ProbeAddress("", 0, "way"), "a.example"))
    with pytest.raises(ValueError, match="at least"):
        ConfiguredProbe(Probe("p", "control", "", 0.0, 1.0, None), ControlRequest())


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ConnectionRefusedError(errno.ECONNREFUSED, "Connect call failed"), "refused"),
        (ConnectionResetError(errno.ECONNRESET, "reset by peer"), "reset"),
        (OSError(errno.EHOSTUNREACH, "No route to host"), "no route"),
        (TimeoutError(), "timeout"),
        (EOFError(), "closed"),
        (RequestFailed("503"), "503"),
        (ssl.SSLError(1, "[SSL] wrong version number"), "TLS: [SSL] wrong version number"),
    ],
)
def test_errors_map_to_short_messages(error: Exception, expected: str) -> None:
    assert failure_reason(error).startswith(expected)


def test_local_resource_exhaustion_is_not_blamed_on_target() -> None:
    for number in (errno.EMFILE, errno.ENFILE, errno.EADDRNOTAVAIL):
        with pytest.raises(LocalProberError, match="local resources"):
            failure_reason(OSError(number, "none left"))


@given(st.text(max_size=2000))
def test_target_message_is_reduced_to_one_printable_line(text: str) -> None:
    line = sanitize_reason(text)
    assert len(line) <= 80
    assert line.isprintable()


def test_scram_matches_rfc_7677() -> None:
    """The example exchange in section 3, byte for byte."""
    exchange = scram.Exchange("rOprNGfwEbeRWgbNEkqO")
    # The RFC's example includes the user name, which PostgreSQL takes from the startup message.
    exchange._bare = "n=user,r=rOprNGfwEbeRWgbNEkqO"
    assert exchange.first() == b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO"
    challenge = exchange.challenge(
        b"r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"
    )
    keys = scram.keys("pencil", challenge.salt, challenge.rounds)
    assert exchange.final(challenge, keys) == (
        b"c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="
    )
    exchange.verify(b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=")
    exchange.end()


@pytest.mark.parametrize(
    "said_first",
    [
        b"r=another,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096",
        b"r=mine-and-more,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=999999999",
        b"r=mine-and-more,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=0",
        b"r=mine-and-more,i=4096",
        b"\xff",
        b"",
    ],
)
def test_malformed_or_expensive_scram_challenge_is_rejected(said_first: bytes) -> None:
    exchange = scram.Exchange("mine")
    exchange.first()
    with pytest.raises(ValueError, match=r"SCRAM|decode"):
        exchange.challenge(said_first)


def test_scram_requires_valid_server_signature() -> None:
    exchange = scram.Exchange("mine")
    exchange.first()
    challenge = exchange.challenge(b"r=mine-more,s=" + base64.b64encode(b"salt") + b",i=1")
    exchange.final(challenge, scram.keys("password", challenge.salt, challenge.rounds))
    with pytest.raises(ValueError, match="does not know"):
        exchange.verify(b"v=" + base64.b64encode(b"0" * 32))
    with pytest.raises(ValueError, match="does not show"):
        exchange.end()


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b"SFEHLER\0VERROR\0C25006\0Mnur lesend\0\0", False),
        (b"SERROR\0VERROR\0C53100\0Mno space left\0\0", False),
        (b"SFATAL\0VFATAL\0C57P01\0Mterminating connection\0\0", True),
        (b"SPANIC\0VPANIC\0C53100\0Mcould not write\0\0", True),
        (b"SFATAL\0C08P01\0Mserver conn crashed?\0\0", True),
        (b"SERROR\0C08P01\0Mserver conn crashed?\0\0", True),
        (b"garbage\0\0", True),
    ],
)
def test_only_definite_rejection_counts_as_failed_write(body: bytes, expected: bool) -> None:
    """After a fatal error or a pooler's lost connection, the write may have been committed."""
    assert wire.undecided(wire.refusal(body)) is expected


@given(st.binary(max_size=60))
def test_arbitrary_row_data_is_parsed_or_rejected(body: bytes) -> None:
    try:
        row = wire.row(body)
    except struct.error:
        return
    assert isinstance(row, tuple)


def test_dsn_uses_libpq_defaults_and_rejects_unsupported_options() -> None:
    login, address = split_dsn(
        parse_dsn("postgresql://app:word@main-db-rw.postgres:6432/docfast?hostaddr=192.0.2.4", "dsn")
    )
    assert (login.user, login.database, login.password) == ("app", "docfast", "word")
    assert login.server_name == "main-db-rw.postgres"
    assert (address.host, address.port) == ("192.0.2.4", 6432)
    assert login.context is not None
    assert not login.needs_tls
    assert split_dsn(parse_dsn("host=a user=b sslmode=require", "dsn"))[0].needs_tls
    for option in ("target_session_attrs=read-write", "channel_binding=require", "options='-c a=b'"):
        with pytest.raises(ConfigurationError, match=option.partition("=")[0]):
            split_dsn(parse_dsn(f"host=a user=b {option}", "dsn"))
    for dsn in ("host=a,b user=c", "host=/run/postgresql user=c", "user=c"):
        with pytest.raises(ConfigurationError):
            split_dsn(parse_dsn(dsn, "dsn"))


@given(st.lists(st.integers(0, 60)))
def test_compacted_ranges_preserve_rows_and_duplicates(numbers: list[int]) -> None:
    counted = [(number, numbers.count(number)) for number in sorted(set(numbers))]
    ranges, duplicates = compact_rows(counted)
    assert [number for first, last in ranges for number in range(first, last + 1)] == sorted(set(numbers))
    assert all(after[0] > before[1] + 1 for before, after in itertools.pairwise(ranges))
    assert duplicates == {str(number): count for number, count in counted if count > 1}

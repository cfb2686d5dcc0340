"""Prober building blocks: configuration, error messages and row ranges."""

from __future__ import annotations

import errno
import itertools
import ssl
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.availability.drill.probes.client import LocalProberError, RequestFailed, failure_reason, sanitize_reason
from drkit.availability.drill.probes.database import compact_rows
from drkit.availability.drill.probes.prober_config import (
    AnyRequest,
    ConfiguredProbe,
    ControlRequest,
    DnsRequest,
    HttpRequest,
    KubeApiRequest,
    ProbeAddress,
    ProberConfig,
    SqlRequest,
    TcpRequest,
    config_secrets,
)
from drkit.availability.drill.resolved_scenario import Probe
from drkit.cluster.kube.kubeconfig import ApiAccess, ExecPlugin, KubeCredentials


def probe(kind: str) -> Probe:
    return Probe(name=f"a {kind}", kind=kind, where="somewhere", every=0.2, timeout=1.0, window=15.0, session=True)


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
        ("dns", DnsRequest(ProbeAddress("10.43.0.10", 53, "dns"), "kubernetes.default")),
        ("control", ControlRequest()),
    ]
    probes = tuple(ConfiguredProbe(probe(kind), target) for kind, target in targets)
    config = ProberConfig(
        record=Path("/tmp/record"),
        start=12.5,
        specs=probes,
        tunnels={"db": ("127.0.0.1", 7), "api": None},
        control=("127.0.0.1", 9),
    )

    assert ProberConfig.model_validate_json(config.model_dump_json()) == config
    assert config_secrets(config) == ["token", "key"]
    assert "secret" not in repr(config)


def test_inconsistent_probe_configuration_is_rejected() -> None:
    with pytest.raises(ValueError, match="wrong request type"):
        ConfiguredProbe(probe("tcp"), ControlRequest())
    with pytest.raises(ValueError, match="tunnel always accepts connections"):
        ConfiguredProbe(probe("tcp"), TcpRequest(ProbeAddress("", 0, "tunnel")))
    with pytest.raises(ValueError, match="at least"):
        ConfiguredProbe(
            Probe(name="p", kind="control", where="", every=0.0, timeout=1.0, window=None), ControlRequest()
        )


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


@given(st.lists(st.integers(0, 60)))
def test_compacted_ranges_preserve_rows_and_duplicates(numbers: list[int]) -> None:
    counted = [(number, numbers.count(number)) for number in sorted(set(numbers))]
    ranges, duplicates = compact_rows(counted)
    assert [number for first, last in ranges for number in range(first, last + 1)] == sorted(set(numbers))
    assert all(after[0] > before[1] + 1 for before, after in itertools.pairwise(ranges))
    assert duplicates == {number: count for number, count in counted if count > 1}

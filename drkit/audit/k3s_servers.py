"""Facts that are read from k3s servers over SSH: arguments, datastore type, etcd usage and certificates."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any, Final

from cryptography.x509 import Certificate
from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from drkit.audit.snapshot import CERTIFICATES, DATASTORE, ETCD, AuditSnapshot, CertificateInfo, EtcdUsage
from drkit.cluster import k3s
from drkit.cluster.nodes import datastore_type, inventory, local_firewall
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import connect_machine
from drkit.cluster.nodes.k3s_settings import read_matching_files
from drkit.cluster.views.data import SecretView
from drkit.cluster.views.nodes import NodeView
from drkit.common import safe_yaml
from drkit.common.errors import DrkitError, SourceFailed
from drkit.common.process import DeadlineExceeded, tail
from drkit.config.sections import ClusterConfig

_METRIC: Final = re.compile(r"^(etcd_[a-z_]+)(?:\{[^}]*\})? ([0-9.eE+-]+)$", re.MULTILINE)
_SIZE_METRIC: Final = "etcd_mvcc_db_total_size_in_bytes"
_IN_USE_METRIC: Final = "etcd_mvcc_db_total_size_in_use_in_bytes"
_QUOTA_METRIC: Final = "etcd_server_quota_backend_bytes"
_ETCD_TLS_PATH: Final = "tls/etcd/"
_CA_SUFFIX: Final = "-ca.crt"
_CA_COPY_SUFFIX: Final = ".nochain.crt"
"""k3s keeps a second copy of each CA without its chain."""
_OBSOLETE_CERTIFICATE: Final = "/client-cloud-controller.crt"
"""Left over from k3s before 1.21.2 (k3s #3470). It is neither used nor renewed."""
_MAX_CHAIN_LENGTH: Final = 8
"""A CA file has four certificates after a rotation."""
_LISTENER_FILE: Final = "dynamic-cert.json"
"""The serving certificate of k3s, stored as a Secret (rancher/dynamiclistener: storage/file/file.go)."""
AUTHORITY: Final = "-authority"
"""CAs have their own kinds because they last ten years and a restart does not renew them."""

_CERTIFICATE_FILES: Final = ("*.crt", "etcd/*.crt", _LISTENER_FILE)
_CONFIG_FILES: Final = (
    *k3s.unit_paths(k3s.SERVER_UNIT),
    *k3s.environment_paths(k3s.SERVER_UNIT),
    k3s.CONFIG,
    k3s.drop_in_pattern(k3s.CONFIG),
)
_METRICS_SCRIPT: Final = """
curl --silent --fail --max-time 5 http://127.0.0.1:2381/metrics ||
exec curl --silent --show-error --fail --max-time 10 --cacert "$1/etcd/server-ca.crt" \\
    --cert "$1/etcd/client.crt" --key "$1/etcd/client.key" https://127.0.0.1:2379/metrics
"""
"""The embedded etcd serves metrics on a loopback port, and on its client port with a client certificate."""
_DEADLINE_SECONDS: Final = 30.0
_MAX_WORKERS: Final = 4

_AUDITED_OPTIONS: Final = frozenset(
    {
        "kube-controller-manager-arg",
        "kube-apiserver-arg",
        "kubelet-arg",
        "etcd-arg",
        "vpn-auth",
        "vpn-auth-file",
        "flannel-backend",
        "flannel-external-ip",
        "node-external-ip",
    }
)
_SECRET_OPTIONS: Final = frozenset({"vpn-auth"})
_MASK: Final = "********"


def parse_etcd_usage(node: str, metrics: str) -> EtcdUsage | None:
    """Return a member's database usage from etcd's metrics, or None if the size is missing."""
    values = {name: float(value) for name, value in _METRIC.findall(metrics)}
    if _SIZE_METRIC not in values:
        return None
    return EtcdUsage(
        node, int(values[_SIZE_METRIC]), int(values.get(_IN_USE_METRIC, 0)), int(values.get(_QUOTA_METRIC, 0))
    )


def parse_certificates(node: str, files: Mapping[str, bytes]) -> Iterator[CertificateInfo]:
    """Yield the first certificate of each k3s certificate file. The rest of a file is its chain."""
    for path, text in sorted(files.items()):
        kind = "etcd" if _ETCD_TLS_PATH in path else "k3s"
        location = f"{node}: {path}"
        if path.endswith(_LISTENER_FILE):
            yield from _parse_listener_certificate(location, text)
        elif path.endswith(_CA_SUFFIX):
            chain = _load_pem(text)[:_MAX_CHAIN_LENGTH]
            yield from (
                CertificateInfo(kind + AUTHORITY, location, _trusted_until(authority, chain)) for authority in chain[:1]
            )
        elif not path.endswith((_CA_COPY_SUFFIX, _OBSOLETE_CERTIFICATE)):
            yield from _leaf_certificate(kind, location, text)


def _parse_listener_certificate(location: str, text: bytes) -> Iterator[CertificateInfo]:
    with suppress(ValueError, RecursionError):
        yield from _leaf_certificate("k3s", location, SecretView.of(json.loads(text)).decode("tls.crt"))


def parse_tls_secret(secret: SecretView) -> list[CertificateInfo]:
    """Return the leaf certificate of a TLS Secret, if it has one."""
    return _leaf_certificate("ingress", secret.subject, secret.decode("tls.crt"))


def _leaf_certificate(kind: str, location: str, text: bytes) -> list[CertificateInfo]:
    return [
        CertificateInfo(kind, location, cert.not_valid_after_utc, cert.not_valid_before_utc)
        for cert in _load_pem(text)[:1]
    ]


def _load_pem(text: bytes) -> list[Certificate]:
    from cryptography import x509  # noqa: PLC0415 - slow import

    try:
        return x509.load_pem_x509_certificates(text)
    except ValueError:
        return []


def _trusted_until(authority: Certificate, chain: Sequence[Certificate]) -> datetime:
    """Return the expiry of a CA or of its longest-lived issuer in the chain, whichever is earlier.

    After a rotation, the file also holds the old root, which cross-signs the new self-signed root (k3s:
    contrib/util/rotate-default-ca-certs.sh).
    """
    others = [cert for cert in chain if cert is not authority]
    issuer_expiries = [
        _trusted_until(cert, others) for cert in others if cert.subject == authority.issuer != authority.subject
    ]
    return min(authority.not_valid_after_utc, max(issuer_expiries, default=authority.not_valid_after_utc))


def with_servers(snapshot: AuditSnapshot, cluster: ClusterConfig) -> AuditSnapshot:
    """Return the snapshot with the facts of all servers added. Unreachable servers are reported in it."""
    machines = inventory.merge_members(cluster.servers, snapshot.nodes)
    servers = [machine for machine in machines if machine.is_server]
    with ThreadPoolExecutor(_MAX_WORKERS, "servers") as pool:
        results = list(pool.map(partial(_inspect_server, cluster=cluster), servers))
    k3s_args = {machine.name: result.k3s_args for machine, result in zip(servers, results, strict=True)}
    problems = [result.problem for result in results if result.problem]
    kinds = {result.datastore for result in results if result.datastore}
    snapshot = replace(
        snapshot,
        configured_args=k3s_args,
        has_local_firewall=bool(results) and all(result.has_local_firewall for result in results),
        has_ipv6_firewall=all(result.has_ipv6_firewall for result in results),
        datastore=kinds.pop() if len(kinds) == 1 else "",
        etcd=tuple(result.etcd for result in results if result.etcd),
        certificates=tuple(certificate for result in results for certificate in result.certificates),
    )
    reason = "; ".join(problems) or "no server was queried"
    missing = [] if snapshot.datastore else [DATASTORE]
    # etcd metrics are only expected from the embedded etcd.
    missing += [] if snapshot.etcd or snapshot.datastore not in {"", "embedded-etcd"} else [ETCD]
    missing += [] if snapshot.certificates else [CERTIFICATES]
    # Audit the servers that responded, but report the others so that they do not appear healthy.
    if missing:
        return snapshot.with_unknown(missing, reason)
    return replace(snapshot, limitations=(*snapshot.limitations, *problems))


@dataclass(kw_only=True)
class _ServerInspection:
    """The facts of one server; partial if ``problem`` is set."""

    k3s_args: tuple[str, ...] = ()
    datastore: str = ""
    etcd: EtcdUsage | None = None
    certificates: tuple[CertificateInfo, ...] = ()
    has_local_firewall: bool = False
    has_ipv6_firewall: bool = False
    problem: str = ""


def _inspect_server(machine: NodeView, cluster: ClusterConfig) -> _ServerInspection:
    result = _ServerInspection()
    node = connect_machine(cluster, machine)
    try:
        result.k3s_args = read_k3s_args(node)
        firewall = read_matching_files(node, (*local_firewall.REQUIRED, local_firewall.IPV6_LINK))
        result.has_local_firewall = local_firewall.is_enabled(firewall)
        result.has_ipv6_firewall = local_firewall.IPV6_LINK in firewall
        server = datastore_type.inspect_server(node)
        result.datastore = str(datastore_type.detect_datastore(server))
        tls = f"{server.settings.server_directory}/tls"
        files = read_matching_files(node, [f"{tls}/{pattern}" for pattern in _CERTIFICATE_FILES])
        result.certificates = tuple(parse_certificates(machine.name, files))
        if result.datastore == "embedded-etcd":
            result.etcd = parse_etcd_usage(machine.name, _fetch_metrics(node, tls))
    except (DrkitError, DeadlineExceeded) as error:
        message = error.message if isinstance(error, DrkitError) else str(error)
        result.problem = message if machine.name in message else f"{machine.name}: {message}"
    return result


def _fetch_metrics(node: Node, tls_directory: str) -> str:
    result = node.run(("sh", "-c", _METRICS_SCRIPT, "sh", tls_directory), deadline=_DEADLINE_SECONDS)
    if result.status != 0:
        raise SourceFailed(f"{node.name}: cannot read etcd metrics: {tail(result.stderr)}")
    return result.stdout.decode(errors="replace")


def read_k3s_args(server: Node) -> tuple[str, ...]:
    """Return the audited arguments in a server's files."""
    return parse_k3s_args(read_matching_files(server, _CONFIG_FILES), k3s.SERVER_UNIT)


def parse_k3s_args(files: Mapping[str, bytes], unit: str) -> tuple[str, ...]:
    """Return a k3s service's arguments from its configuration files, followed by those of its command line.

    Only the options that the audit uses are returned, which leaves out tokens and URLs with passwords.

    Args:
        files: contents of the unit, environment and configuration files, by absolute path.

    Raises:
        SourceFailed: a file cannot be parsed.
    """
    args = [
        arg
        for path in (k3s.CONFIG, *k3s.find_drop_ins(files, k3s.CONFIG))
        for arg in _config_file_args(path, files.get(path, b""))
    ]
    rest = iter(k3s.parse_service(files, unit).argv)
    for arg in rest:
        key, equals, value = arg.removeprefix("--").partition("=")
        if arg.startswith("--") and key in _AUDITED_OPTIONS:
            args.append(_format_arg(key, value if equals else next(rest, "")))
    return tuple(args)


def _format_arg(key: str, value: Any) -> str:
    return f"--{key}={_MASK if key in _SECRET_OPTIONS else value}"


def _config_file_args(path: str, text: bytes) -> Iterator[str]:
    try:
        document = safe_yaml.load(text, YAML(typ="safe", pure=True)) if text.strip() else {}
    except (YAMLError, ValueError) as error:
        raise SourceFailed(f"cannot parse {path}: {type(error).__name__}") from None
    for key, value in document.items() if isinstance(document, dict) else ():
        name = str(key).rstrip("+")  # "key+" appends to the value from earlier files
        for item in value if isinstance(value, list) else [value]:
            if name in _AUDITED_OPTIONS:
                yield _format_arg(name, item)

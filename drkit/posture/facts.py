"""Facts that are read from k3s servers over SSH: arguments, datastore type, etcd usage and certificates."""

from __future__ import annotations

import base64
import json
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from drkit.cluster import fields
from drkit.posture.snapshot import Certificate, Etcd

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from datetime import datetime

    from cryptography.x509 import Certificate as Parsed

    from drkit.cluster.kube import Object

_METRIC: Final = re.compile(r"^(etcd_[a-z_]+)(?:\{[^}]*\})? ([0-9.eE+-]+)$", re.MULTILINE)
_SIZE: Final = "etcd_mvcc_db_total_size_in_bytes"
_IN_USE: Final = "etcd_mvcc_db_total_size_in_use_in_bytes"
_QUOTA: Final = "etcd_server_quota_backend_bytes"
_ETCD: Final = "tls/etcd/"
_AUTHORITY: Final = "-ca.crt"
_COPY: Final = ".nochain.crt"
"""k3s keeps a second copy of each CA without its chain."""
_RENAMED: Final = "/client-cloud-controller.crt"
"""Left over from k3s before 1.21.2 (k3s #3470). It is neither used nor renewed."""
_CHAIN: Final = 8
"""A CA file has four certificates after a rotation."""
_LISTENER: Final = "dynamic-cert.json"
"""The serving certificate of k3s, stored as a Secret (rancher/dynamiclistener: storage/file/file.go)."""
AUTHORITY: Final = "-authority"
"""CAs have their own kinds because they last ten years and a restart does not renew them."""


def etcd(node: str, metrics: str) -> Etcd | None:
    """Return a member's database usage from etcd's metrics, or None if the size is missing."""
    values = {name: float(value) for name, value in _METRIC.findall(metrics)}
    if _SIZE not in values:
        return None
    return Etcd(node, int(values[_SIZE]), int(values.get(_IN_USE, 0)), int(values.get(_QUOTA, 0)))


def certificates(node: str, files: Mapping[str, bytes]) -> Iterator[Certificate]:
    """Yield the first certificate of each k3s certificate file. The rest of a file is its chain."""
    for path, text in sorted(files.items()):
        kind, location = "etcd" if _ETCD in path else "k3s", f"{node}: {path}"
        if path.endswith(_LISTENER):
            yield from _listening(location, text)
        elif path.endswith(_AUTHORITY):
            chain = _parsed(text)[:_CHAIN]
            yield from (Certificate(kind + AUTHORITY, location, _trusted(authority, chain)) for authority in chain[:1])
        elif not path.endswith((_COPY, _RENAMED)):
            yield from _all(kind, location, text)[:1]


def _listening(where: str, text: bytes) -> Iterator[Certificate]:
    with suppress(ValueError, RecursionError):
        yield from _all("k3s", where, base64.b64decode(fields.text(json.loads(text), "data", "tls.crt")))[:1]


def secrets_of(ingresses: Iterable[Object]) -> set[tuple[str, str]]:
    """Return the namespace and name of each TLS Secret that the Ingresses refer to."""
    return {
        (fields.namespace(ingress), name)
        for ingress in ingresses
        for tls in fields.items(ingress, "spec", "tls")
        if (name := fields.text(tls, "secretName"))
    }


def served_by(secret: Object) -> Iterator[Certificate]:
    """Yield the leaf certificate of a TLS Secret, if it has one."""
    with suppress(ValueError):
        text = base64.b64decode(fields.text(secret, "data", "tls.crt"))
        yield from _all("ingress", f"Secret {fields.namespace(secret)}/{fields.name(secret)}", text)[:1]


def _all(kind: str, where: str, text: bytes) -> list[Certificate]:
    return [Certificate(kind, where, cert.not_valid_after_utc, cert.not_valid_before_utc) for cert in _parsed(text)]


def _parsed(text: bytes) -> list[Parsed]:
    from cryptography import x509  # noqa: PLC0415 - slow import

    try:
        return x509.load_pem_x509_certificates(text)
    except ValueError:
        return []


def _trusted(own: Parsed, known: Sequence[Parsed]) -> datetime:
    """Return the expiry of a CA or of its longest-lived issuer in the chain, whichever is earlier.

    After a rotation, the file also holds the old root, which cross-signs the new self-signed root (k3s:
    contrib/util/rotate-default-ca-certs.sh).
    """
    others = [cert for cert in known if cert is not own]
    issuer_expiries = [_trusted(cert, others) for cert in others if cert.subject == own.issuer != own.subject]
    return min(own.not_valid_after_utc, max(issuer_expiries, default=own.not_valid_after_utc))

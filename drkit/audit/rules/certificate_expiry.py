"""Rules for certificates that are about to expire."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Final

from drkit.audit.rules.base import CRITICAL, HIGH, AuditFinding, AuditRule, Fix, runbook_path, shell_command
from drkit.audit.snapshot import CERTIFICATES, INGRESS_CERTIFICATES, AuditSnapshot, CertificateInfo

_RUNBOOK: Final = runbook_path("certificates")
_LIFETIME_DIVISOR: Final = 6
"""cert-manager renews with a third of the lifetime left. With a sixth left, renewal has been failing for a while."""


def _make_expiry_check(
    days: int, fix: Callable[[CertificateInfo], Fix], *kinds: str
) -> Callable[[AuditSnapshot], Iterator[AuditFinding]]:
    def check(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
        for certificate in sorted(
            snapshot.certificates, key=lambda certificate: (certificate.expires, certificate.location)
        ):
            remaining = certificate.expires - snapshot.taken
            if certificate.kind in kinds and remaining < _warning_threshold(certificate, timedelta(days=days)):
                expired = remaining < timedelta()
                expiry = f"{certificate.expires:%Y-%m-%d %H:%M} UTC"
                yield AuditFinding(
                    subject=certificate.location,
                    message=f"expired on {expiry}" if expired else f"expires on {expiry}, in {remaining.days} days",
                    fix=fix(certificate),
                    lasting=True,
                )

    return check


def _warning_threshold(certificate: CertificateInfo, default: timedelta) -> timedelta:
    """Lower the threshold for certificates that are short-lived by design, as in some ACME profiles."""
    if certificate.begins is None:
        return default
    return min(default, (certificate.expires - certificate.begins) / _LIFETIME_DIVISOR)


def _restart_fix(certificate: CertificateInfo) -> Fix:
    node = certificate.location.partition(":")[0]
    advice = (
        f"restart k3s on {node} (k3s-agent on an agent) to renew certificates that expire within 90 days,"
        " or run k3s certificate rotate"
    )
    return Fix(advice, commands=("systemctl restart k3s",))


def _renewal_fix(certificate: CertificateInfo) -> Fix:
    namespace = certificate.location.rpartition(" ")[2].partition("/")[0]
    describe = shell_command("kubectl", "describe", "certificates,challenges", "--namespace", namespace)
    return Fix("check why cert-manager has not renewed the certificate", commands=(describe,))


def _rotation_fix(_: CertificateInfo) -> Fix:
    return Fix(
        "create new CAs signed by the old ones, run k3s certificate rotate-ca, restart k3s on every node, then back up:"
        " older recovery points restore the old CAs"
    )


RULES: Final = (
    AuditRule(
        "k3s-certificate-expiring",
        HIGH,
        "A k3s certificate is about to expire",
        _RUNBOOK,
        _make_expiry_check(30, _restart_fix, "k3s"),
        (CERTIFICATES,),
    ),
    AuditRule(
        "etcd-certificate-expiring",
        CRITICAL,
        "An etcd certificate is about to expire",
        _RUNBOOK,
        _make_expiry_check(30, _restart_fix, "etcd"),
        (CERTIFICATES,),
    ),
    AuditRule(
        "authority-expiring",
        CRITICAL,
        "A cluster CA is about to expire",
        _RUNBOOK,
        _make_expiry_check(180, _rotation_fix, "k3s-authority", "etcd-authority"),
        (CERTIFICATES,),
    ),
    AuditRule(
        "ingress-certificate-expiring",
        HIGH,
        "An ingress certificate is about to expire",
        _RUNBOOK,
        _make_expiry_check(14, _renewal_fix, "ingress"),
        (INGRESS_CERTIFICATES,),
    ),
)

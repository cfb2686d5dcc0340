"""Rules for certificates that are about to expire."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Final

from drkit.posture.rules.rule import CRITICAL, HIGH, Finding, Fix, Rule, Seen, command, page
from drkit.posture.snapshot import CERTIFICATES, SERVED

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from drkit.posture.snapshot import Certificate

_RUNBOOK: Final = page("certificates")
_SHARE: Final = 6
"""cert-manager renews with a third of the lifetime left. With a sixth left, renewal has been failing for a while."""


def _ending(days: int, fix: Callable[[Certificate], Fix], *kinds: str) -> Callable[[Seen], Iterator[Finding]]:
    def check(seen: Seen) -> Iterator[Finding]:
        for certificate in sorted(seen.snapshot.certificates, key=lambda certificate: (certificate.expires, certificate.where)):
            remaining = certificate.expires - seen.snapshot.taken
            if certificate.kind in kinds and remaining < _least(certificate, timedelta(days=days)):
                expired = remaining < timedelta()
                expiry = f"{certificate.expires:%Y-%m-%d %H:%M} UTC"
                yield Finding(
                    certificate.where,
                    f"expired on {expiry}" if expired else f"expires on {expiry}, in {remaining.days} days",
                    fix(certificate),
                    lasting=True,
                )

    return check


def _least(found: Certificate, usual: timedelta) -> timedelta:
    """Lower the threshold for certificates that are short-lived by design, as in some ACME profiles."""
    return usual if found.begins is None else min(usual, (found.expires - found.begins) / _SHARE)


def _restart(found: Certificate) -> Fix:
    node = found.where.partition(":")[0]
    advice = (
        f"restart k3s on {node} (k3s-agent on an agent) to renew certificates that expire within 90 days,"
        " or run k3s certificate rotate"
    )
    return Fix(advice, commands=("systemctl restart k3s",))


def _renew(found: Certificate) -> Fix:
    namespace = found.where.rpartition(" ")[2].partition("/")[0]
    describe = command("kubectl", "describe", "certificates,challenges", "--namespace", namespace)
    return Fix("check why cert-manager has not renewed the certificate", commands=(describe,))


def _rotate(_: Certificate) -> Fix:
    return Fix(_ROTATE)


_ROTATE: Final = (
    "create new CAs signed by the old ones, run k3s certificate rotate-ca, restart k3s on every node, then back up:"
    " older recovery points restore the old CAs"
)
RULES: Final = (
    Rule(
        "k3s-certificate-ends",
        HIGH,
        "A k3s certificate is about to expire",
        _RUNBOOK,
        _ending(30, _restart, "k3s"),
        (CERTIFICATES,),
    ),
    Rule(
        "etcd-certificate-ends",
        CRITICAL,
        "An etcd certificate is about to expire",
        _RUNBOOK,
        _ending(30, _restart, "etcd"),
        (CERTIFICATES,),
    ),
    Rule(
        "authority-ends",
        CRITICAL,
        "A cluster CA is about to expire",
        _RUNBOOK,
        _ending(180, _rotate, "k3s-authority", "etcd-authority"),
        (CERTIFICATES,),
    ),
    Rule(
        "ingress-certificate-ends",
        HIGH,
        "An ingress certificate is about to expire",
        _RUNBOOK,
        _ending(14, _renew, "ingress"),
        (SERVED,),
    ),
)

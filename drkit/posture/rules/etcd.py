"""Rules for the size of the etcd database and the latency between members."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.cluster import fields
from drkit.posture import windows
from drkit.posture.reading import nodes as reading
from drkit.posture.rules.rule import HIGH, LOW, MEDIUM, Finding, Fix, Rule, Seen, command, page
from drkit.posture.snapshot import ETCD, is_etcd_member

if TYPE_CHECKING:
    from collections.abc import Iterator

_RUNBOOK: Final = page("etcd")
_NEAR: Final = 0.75
_HALF: Final = 0.5
_WORTH: Final = 100 * 1024 * 1024
"""Defragmentation blocks a member, which is not worth it for a smaller database."""
_MIB: Final = 1024 * 1024
_ENOUGH: Final = 4096 * _MIB
_TLS: Final = "/var/lib/rancher/k3s/server/tls/etcd"
_DEFRAGMENT: Final = command(
    *("etcdctl", "--endpoints", "https://127.0.0.1:2379", "--cacert", f"{_TLS}/server-ca.crt"),
    *("--cert", f"{_TLS}/client.crt", "--key", f"{_TLS}/client.key", "defrag"),
)
_PUBLIC: Final = ("vpn-auth", "vpn-auth-file", "flannel-external-ip")
"""k3s options for nodes that communicate over the internet (docs.k3s.io: distributed hybrid)."""


def _quota(seen: Seen) -> Iterator[Finding]:
    for member in seen.snapshot.etcd:
        if member.quota and member.size >= _NEAR * member.quota:
            yield Finding(
                f"etcd of {member.node}",
                f"{member.size // _MIB} of {member.quota // _MIB} MiB used: at the quota, etcd rejects all writes",
                Fix(
                    "find what fills it, then defragment one member at a time; a larger quota only buys time",
                    {"etcd-arg": [f"quota-backend-bytes={max(_ENOUGH, 2 * member.quota)}"]},
                    "k3s",
                ),
                lasting=True,
            )


def _fragmented(seen: Seen) -> Iterator[Finding]:
    for member in seen.snapshot.etcd:
        if member.size >= _WORTH and 0 < member.in_use < _HALF * member.size:
            yield Finding(
                f"etcd of {member.node}",
                f"only {member.in_use // _MIB} of {member.size // _MIB} MiB are in use: the rest inflates snapshots",
                Fix(
                    f"defragment on {member.node}; do one member at a time, the leader last",
                    commands=(_DEFRAGMENT,),
                ),
            )


def _across(seen: Seen) -> Iterator[Finding]:
    members = {fields.name(node) for node in seen.snapshot.of("nodes") if is_etcd_member(node)}
    k3s_args = reading.words(seen.snapshot)
    public = sorted(
        name for name in members if any(arg.partition("=")[0].lstrip("-") in _PUBLIC for arg in k3s_args.get(name, ()))
    )
    zones = {
        fields.text(server, "location", "network_zone") or fields.text(server, "datacenter", "location", "network_zone")
        for server in seen.snapshot.hetzner("servers")
        if fields.text(server, "name") in members
    } - {""}
    if len(members) > 1 and (public or len(zones) > 1):
        route = f"across {', '.join(sorted(zones))}" if len(zones) > 1 else f"over the internet ({', '.join(public)})"
        yield Finding(
            "etcd",
            f"members communicate {route}: high latency causes repeated leader elections",
            Fix("keep all members in one network zone, and run only agents elsewhere"),
            seconds=windows.election(seen.settings).high,
        )


RULES: Final = (
    Rule("etcd-near-quota", HIGH, "etcd's database is near its quota", _RUNBOOK, _quota, (ETCD,)),
    Rule("etcd-fragmented", LOW, "etcd's database is fragmented", _RUNBOOK, _fragmented, (ETCD,)),
    Rule("etcd-across-clouds", MEDIUM, "etcd's members are far from each other", _RUNBOOK, _across),
)

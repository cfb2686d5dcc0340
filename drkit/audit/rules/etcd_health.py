"""Rules for the size of the etcd database and the latency between members."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.audit import step_durations
from drkit.audit.audit_snapshot import ETCD, is_etcd_member
from drkit.audit.rules.rule import HIGH, LOW, MEDIUM, AuditRule, Finding, Fix, RuleInput, runbook_path, shell_command
from drkit.audit.settings.kubernetes_timing import read_k3s_args
from drkit.cluster.kube import fields

if TYPE_CHECKING:
    from collections.abc import Iterator


_RUNBOOK: Final = runbook_path("etcd")
_QUOTA_WARNING_RATIO: Final = 0.75
_MIN_IN_USE_RATIO: Final = 0.5
_MIN_DEFRAGMENT_BYTES: Final = 100 * 1024 * 1024
"""Defragmentation blocks a member, which is not worth it for a smaller database."""
_MIB: Final = 1024 * 1024
_SUGGESTED_QUOTA_BYTES: Final = 4096 * _MIB
_TLS: Final = "/var/lib/rancher/k3s/server/tls/etcd"
_DEFRAGMENT: Final = shell_command(
    *("etcdctl", "--endpoints", "https://127.0.0.1:2379", "--cacert", f"{_TLS}/server-ca.crt"),
    *("--cert", f"{_TLS}/client.crt", "--key", f"{_TLS}/client.key", "defrag"),
)
_MULTICLOUD_OPTIONS: Final = ("vpn-auth", "vpn-auth-file", "flannel-external-ip")
"""k3s options for nodes that communicate over the internet (docs.k3s.io: distributed hybrid)."""


def _check_quota(context: RuleInput) -> Iterator[Finding]:
    for member in context.snapshot.etcd:
        if member.quota and member.size >= _QUOTA_WARNING_RATIO * member.quota:
            yield Finding(
                f"etcd of {member.node}",
                f"{member.size // _MIB} of {member.quota // _MIB} MiB used: at the quota, etcd rejects all writes",
                Fix(
                    "find what fills it, then defragment one member at a time; a larger quota only buys time",
                    {"etcd-arg": [f"quota-backend-bytes={max(_SUGGESTED_QUOTA_BYTES, 2 * member.quota)}"]},
                    "k3s",
                ),
                lasting=True,
            )


def _check_fragmentation(context: RuleInput) -> Iterator[Finding]:
    for member in context.snapshot.etcd:
        if member.size >= _MIN_DEFRAGMENT_BYTES and 0 < member.in_use < _MIN_IN_USE_RATIO * member.size:
            yield Finding(
                f"etcd of {member.node}",
                f"only {member.in_use // _MIB} of {member.size // _MIB} MiB are in use: the rest inflates snapshots",
                Fix(f"defragment on {member.node}; do one member at a time, the leader last", commands=(_DEFRAGMENT,)),
            )


def _check_member_distance(context: RuleInput) -> Iterator[Finding]:
    members = {fields.name(node) for node in context.snapshot.objects("nodes") if is_etcd_member(node)}
    k3s_args = read_k3s_args(context.snapshot)
    public = sorted(
        name
        for name in members
        if any(arg.partition("=")[0].lstrip("-") in _MULTICLOUD_OPTIONS for arg in k3s_args.get(name, ()))
    )
    zones = {
        fields.text(server, "location", "network_zone") or fields.text(server, "datacenter", "location", "network_zone")
        for server in context.snapshot.hetzner_resources("servers")
        if fields.text(server, "name") in members
    } - {""}
    if len(members) > 1 and (public or len(zones) > 1):
        route = f"across {', '.join(sorted(zones))}" if len(zones) > 1 else f"over the internet ({', '.join(public)})"
        yield Finding(
            "etcd",
            f"members communicate {route}: high latency causes repeated leader elections",
            Fix("keep all members in one network zone, and run only agents elsewhere"),
            seconds=step_durations.etcd_election_time(context.settings).high,
        )


RULES: Final = (
    AuditRule("etcd-near-quota", HIGH, "etcd's database is near its quota", _RUNBOOK, _check_quota, (ETCD,)),
    AuditRule("etcd-fragmented", LOW, "etcd's database is fragmented", _RUNBOOK, _check_fragmentation, (ETCD,)),
    AuditRule("etcd-across-clouds", MEDIUM, "etcd's members are far from each other", _RUNBOOK, _check_member_distance),
)

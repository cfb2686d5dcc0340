"""Extraction of a cluster's timing settings from a snapshot."""

from __future__ import annotations

from collections.abc import Sequence

from drkit.audit.audit_snapshot import AuditSnapshot, is_etcd_member, is_server
from drkit.audit.settings import postgres_timing, request_routing
from drkit.audit.settings.kubernetes_timing import (
    ETCD_ELECTION_TIMEOUT,
    read_default_eviction,
    read_k3s_args,
    read_node_addresses,
    read_node_loss,
    read_server_version,
    read_workloads,
)
from drkit.audit.settings.timing_model import HealthCheckTiming, TimingSettings
from drkit.cluster.kube import fields


def read_settings(snapshot: AuditSnapshot, checks: Sequence[HealthCheckTiming] = ()) -> TimingSettings:
    """Return the settings that determine outage durations, each with its origin.

    Args:
        checks: health checks of load balancers that are not in the snapshot's topology, such as the lab's.
    """
    node_objects = snapshot.objects("nodes")
    k3s_args = read_k3s_args(snapshot)
    return TimingSettings(
        version=read_server_version(node_objects),
        servers=tuple(sorted(fields.name(node) for node in node_objects if is_server(node))),
        agents=tuple(sorted(fields.name(node) for node in node_objects if not is_server(node))),
        etcd=sum(map(is_etcd_member, node_objects)),
        loss=read_node_loss(node_objects, k3s_args),
        election=ETCD_ELECTION_TIMEOUT,
        checks=(*request_routing.read_health_checks(snapshot), *checks),
        workloads=request_routing.with_database_dependencies(
            snapshot, read_workloads(snapshot, read_default_eviction(k3s_args))
        ),
        routes=request_routing.read_routes(snapshot),
        databases=postgres_timing.read_databases(snapshot),
        poolers=postgres_timing.read_poolers(snapshot),
        operator=postgres_timing.read_operator(snapshot, read_default_eviction(k3s_args)),
        dns_ttl=request_routing.read_dns_ttl(snapshot),
        addresses=read_node_addresses(node_objects),
    )

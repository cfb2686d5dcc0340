"""Extraction of a cluster's timing settings from a snapshot."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.cluster import fields
from drkit.posture.reading import balancers, dependencies, nodes, postgres, routes, workloads
from drkit.posture.settings import Settings
from drkit.posture.snapshot import is_etcd_member, is_server

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.posture.settings import Check
    from drkit.posture.snapshot import Snapshot


def settings(snapshot: Snapshot, checks: Sequence[Check] = ()) -> Settings:
    """Return the settings that determine outage durations, each with its origin.

    Args:
        checks: health checks of load balancers that are not in the snapshot's topology, such as the lab's.
    """
    node_objects = snapshot.of("nodes")
    k3s_args = nodes.words(snapshot)
    return Settings(
        version=nodes.version(node_objects),
        servers=tuple(sorted(fields.name(node) for node in node_objects if is_server(node))),
        agents=tuple(sorted(fields.name(node) for node in node_objects if not is_server(node))),
        etcd=sum(map(is_etcd_member, node_objects)),
        loss=nodes.loss(node_objects, k3s_args),
        election=nodes.election(),
        checks=(*balancers.checks(snapshot), *checks),
        workloads=dependencies.with_asked(snapshot, workloads.workloads(snapshot, nodes.eviction(k3s_args))),
        routes=routes.routes(snapshot),
        databases=postgres.databases(snapshot),
        poolers=postgres.poolers(snapshot),
        operator=postgres.operator(snapshot, nodes.eviction(k3s_args)),
        dns_ttl=balancers.dns_ttl(snapshot),
        addresses=nodes.addresses(node_objects),
    )

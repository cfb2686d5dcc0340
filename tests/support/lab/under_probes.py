"""The drills' prober and write ledger, for a story in which the nodes are replaced.

A drill reaches PostgreSQL through a tunnel to a node, and writes to a database that backups leave out. Neither would
outlast a move. So these probes come through the load balancer, like a client outside the cluster, and write to an
ordinary database.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import psycopg
from hcloud.load_balancers import LoadBalancerHealthCheck, LoadBalancerService

from drkit.availability.drill.judge.entries import GroupedEntries, group_entries
from drkit.availability.drill.judge.outages import OutageCriteria, find_outages
from drkit.availability.drill.judge.write_safety import check_ledgers
from drkit.availability.drill.probes.database import SETUP_STATEMENTS, LedgerInstance, read_all_instances
from drkit.availability.drill.probes.prober import start_prober
from drkit.availability.drill.probes.prober_config import ConfiguredProbe, HttpRequest, ProbeAddress, SqlRequest
from drkit.availability.drill.record import BeginEntry, Recorder, read_record
from drkit.availability.drill.resolved_scenario import HTTP, SQL_WRITE, Drill, Probe
from drkit.cluster.sql.connection import parse_dsn
from drkit.sources.postgres.client.database_access import NetworkDatabase
from tests.support.lab.world import World
from tests.support.waiting import until

_SECONDS = 300
_NODE_PORT = 30432
_PAGE = Probe(name="page", kind=HTTP, where="the site", every=0.5, timeout=5.0, window=None)
_WRITE = Probe(name="write", kind=SQL_WRITE, where="the pooler", every=0.5, timeout=5.0, window=None)
_DRILL = Drill(
    scenario="repair", title="", steady_seconds=0, probes=(_PAGE, _WRITE), injections=(), needed=10, settle_seconds=0
)
_POOLER = {"app": "main-db-pooler"}
_PUBLIC_POOLER = (
    {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "public-pooler"},
        "spec": {"type": "NodePort", "selector": _POOLER, "ports": [{"port": 5432, "nodePort": _NODE_PORT}]},
    },
    {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "public-pooler"},
        "spec": {"podSelector": {"matchLabels": _POOLER}, "ingress": [{}]},
    },
)


@dataclass
class Observations:
    """What the probes have seen. It is filled in at the end of their block.

    Attributes:
        outage_seconds: the longest outage, by the name of the probe.
        two_primaries: the evidence, if there is any.
    """

    outage_seconds: dict[str, float] = field(default_factory=dict)
    acknowledged: int = 0
    two_primaries: str = ""


def create_ledger(world: World) -> None:
    """Create the probes' database, and publish the pooler on the load balancer."""
    for statement in ("create role ledger login password 'ledger'", "create database ledger owner ledger"):
        primary = world.database_status("currentPrimary")
        world.kubectl("-n", "postgres", "exec", primary, "-c", "postgres", "--", "psql", "-c", statement)

    world.kubectl("-n", "postgres", "create", "-f", "-", stdin="\n".join(map(json.dumps, _PUBLIC_POOLER)))
    (balancer,) = world.hetzner().load_balancers.get_all()
    check = LoadBalancerHealthCheck(protocol="tcp", port=_NODE_PORT, interval=3, timeout=2, retries=1)
    service = LoadBalancerService(protocol="tcp", listen_port=5432, destination_port=_NODE_PORT, health_check=check)
    balancer.add_service(service).wait_until_finished()

    until(lambda: _has_created_table(world), _SECONDS, 1)


def _has_created_table(world: World) -> bool:
    try:
        with psycopg.connect(_dsn(world)) as connection:
            for statement in SETUP_STATEMENTS:
                connection.execute(statement)
    except psycopg.OperationalError:
        return False

    return True


@contextmanager
def under_probes(world: World, record: Path) -> Iterator[Observations]:
    """Probe during the block, and until all probes succeed again. Then require every acknowledged row."""
    run = record.stem
    recorder = Recorder(record, time.monotonic())
    recorder.write(BeginEntry(0.0, run, datetime.now(UTC), _DRILL, version="", cluster="k3s"))

    balancer = ProbeAddress(world.lab["load_balancer"]["address"], 80)
    probes = (
        ConfiguredProbe(_PAGE, HttpRequest(f"http://docfast.{world.topology.zone}/health", balancer)),
        ConfiguredProbe(_WRITE, SqlRequest(_dsn(world), run)),
    )

    observations = Observations()
    with start_prober(record, recorder.start, probes):
        until(lambda: _is_steady(record), _SECONDS, 1)
        yield observations
        until(lambda: _is_steady(record), _SECONDS, 1)

    primary = LedgerInstance("primary", NetworkDatabase(parse_dsn(_dsn(world), "dsn"), ()))
    recorder.write(*read_all_instances(recorder, run, [_WRITE.name], [primary], timeout=_SECONDS))

    entries = group_entries(read_record(record))
    (check,) = check_ledgers(_DRILL, entries)
    assert not check.ledger.unchecked, check.findings
    assert not check.ledger.lost, check.findings

    observations.outage_seconds = {probe.name: _longest_outage(entries, probe) for probe in _DRILL.probes}
    observations.acknowledged = check.ledger.acknowledged
    observations.two_primaries = check.ledger.two_primaries


def _dsn(world: World) -> str:
    address = world.lab["load_balancer"]["address"]
    return f"host={address} dbname=ledger user=ledger password=ledger connect_timeout=5"


def _is_steady(record: Path) -> bool:
    series = group_entries(read_record(record)).requests
    latest = [request for probe in _DRILL.probes for request in series.get((probe.name, False), ())[-_DRILL.needed :]]

    return sum(request.ok for request in latest) == _DRILL.needed * len(_DRILL.probes)


def _longest_outage(entries: GroupedEntries, probe: Probe) -> float:
    criteria = OutageCriteria(
        interval=probe.every, required_successes=_DRILL.needed, baseline_latency=0.0, tolerance=probe.timeout
    )
    outages = find_outages(entries.requests[probe.name, False], criteria)

    return round(max((outage.seconds for outage in outages), default=0.0), 1)

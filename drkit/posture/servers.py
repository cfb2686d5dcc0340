"""What a cluster's servers say of themselves over SSH: how k3s was told, its datastore, its certificates."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final

from drkit.cluster import k3s, members
from drkit.cluster.reach import reach
from drkit.datastore import look
from drkit.errors import DrkitError, SourceFailed
from drkit.posture import facts, told
from drkit.posture.snapshot import CERTIFICATES, DATASTORE, ETCD, Certificate, Etcd, Snapshot
from drkit.process import DeadlineExceeded, tail

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.cluster.members import Member
    from drkit.cluster.node import Node
    from drkit.config.model import Cluster

_TLS: Final = "/var/lib/rancher/k3s/server/tls"
_CERTIFICATES: Final = (f"{_TLS}/*.crt", f"{_TLS}/etcd/*.crt", f"{_TLS}/dynamic-cert.json")
_TOLD: Final = (
    *k3s.units(k3s.SERVER_UNIT),
    *k3s.environments(k3s.SERVER_UNIT),
    k3s.CONFIG,
    k3s.parts_of(k3s.CONFIG),
)
_METRICS: Final = f"""
curl --silent --fail --max-time 5 http://127.0.0.1:2381/metrics ||
exec curl --silent --show-error --fail --max-time 10 --cacert {_TLS}/etcd/server-ca.crt \\
    --cert {_TLS}/etcd/client.crt --key {_TLS}/etcd/client.key https://127.0.0.1:2379/metrics
"""
"""The embedded etcd serves metrics on a loopback port, and on its client port with a client certificate."""
_SECONDS: Final = 30.0
_SIDE_BY_SIDE: Final = 4


def with_servers(snapshot: Snapshot, cluster: Cluster) -> Snapshot:
    """Return the snapshot with the facts of all servers added. Unreachable servers are reported in it."""
    machines = members.members(cluster.servers, snapshot.of("nodes"))
    servers = [machine for machine in machines if machine.is_server]
    with ThreadPoolExecutor(_SIDE_BY_SIDE, "servers") as pool:
        results = list(pool.map(partial(_asked, cluster=cluster), servers))
    k3s_args = {machine.name: result.words for machine, result in zip(servers, results, strict=True)}
    problems = [result.problem for result in results if result.problem]
    kinds = {result.datastore for result in results if result.datastore}
    snapshot = replace(
        snapshot,
        told=k3s_args,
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
    return snapshot.without(missing, reason) if missing else replace(snapshot, untold=(*snapshot.untold, *problems))


def with_words(snapshot: Snapshot, hosts: Iterable[Node]) -> Snapshot:
    """Return the snapshot with the k3s arguments of the hosts added. Unreachable hosts are skipped."""
    by_node = {}
    for node in hosts:
        with suppress(DrkitError, DeadlineExceeded):
            by_node[node.name] = told.words(look.collect(node, _TOLD), k3s.SERVER_UNIT)
    return replace(snapshot, told=by_node)


@dataclass
class _Server:
    """The facts of one server; partial if ``problem`` is set."""

    words: tuple[str, ...] = ()
    datastore: str = ""
    etcd: Etcd | None = None
    certificates: tuple[Certificate, ...] = ()
    problem: str = ""


def _asked(machine: Member, cluster: Cluster) -> _Server:
    result = _Server()
    node = reach(machine.name, machine.address, cluster.ssh)
    try:
        result.words = told.words(look.collect(node, _TOLD), k3s.SERVER_UNIT)
        result.datastore = str(look.decide(look.look(node)))
        result.certificates = tuple(facts.certificates(machine.name, look.collect(node, _CERTIFICATES)))
        if result.datastore == "embedded-etcd":
            result.etcd = facts.etcd(machine.name, _ran(node, ("sh", "-c", _METRICS)))
    except (DrkitError, DeadlineExceeded) as error:
        message = error.message if isinstance(error, DrkitError) else str(error)
        result.problem = message if machine.name in message else f"{machine.name}: {message}"
    return result


def _ran(node: Node, argv: Sequence[str]) -> str:
    result = node.run(argv, deadline=_SECONDS)
    if result.status != 0:
        raise SourceFailed(f"{node.name}: cannot read etcd metrics: {tail(result.stderr)}")
    return result.stdout.decode(errors="replace")

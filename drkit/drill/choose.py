"""Resolution of a scenario against a cluster: the targets of its faults and the endpoints of its probes.

The functions are pure and deterministic. Among several candidates, the first by name is chosen.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from drkit.drill import choose_probes
from drkit.drill.find_postgres import postgres, primary_of, primary_pods
from drkit.drill.scenario.kinds import EACH_SERVER, KINDS, PEERS, SERVERS
from drkit.drill.scenario.model import NodeSelector, PodSelector
from drkit.drill.snapshot import at
from drkit.drill.values import Drill, Injection
from drkit.errors import PreflightFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from drkit.drill.scenario.model import Fault, Scenario
    from drkit.drill.snapshot import Node, Pod, Snapshot

Item = TypeVar("Item")
Resolved = TypeVar("Resolved")


def choose(name: str, scenario: Scenario, snapshot: Snapshot) -> Drill:
    """Return the drill that a scenario describes for this cluster.

    Raises:
        PreflightFailed: targets or endpoints are missing. The message lists all of them, one per line.
    """
    problems: list[PreflightFailed] = []
    injections = _each(enumerate(scenario.faults), lambda numbered: _injections(*numbered, snapshot), problems)
    affected_nodes = frozenset(injection.target for injection in injections if KINDS[injection.fault].hits == "node")
    resolved_probes = _each(scenario.probes, lambda spec: choose_probes.probes(spec, snapshot, affected_nodes), problems)
    if problems:
        hints = list(dict.fromkeys(problem.hint for problem in problems if problem.hint))
        raise PreflightFailed("\n".join(f"{name}: {problem.message}" for problem in problems), "; ".join(hints))
    return Drill(
        scenario=name,
        title=scenario.title,
        steady_seconds=scenario.steady.seconds,
        probes=choose_probes.with_names(resolved_probes),
        injections=tuple(injections),
        needed=scenario.needed,
        settle_seconds=scenario.settle,
        expect=tuple(scenario.expect),
        hold=tuple(scenario.hold),
        during=scenario.during or "",
        lab_only=scenario.lab_only,
    )


def _each(items: Iterable[Item], make: Callable[[Item], Sequence[Resolved]], problems: list[PreflightFailed]) -> list[Resolved]:
    """Resolve every item, appending failures to ``problems``."""
    resolved: list[Resolved] = []
    for item in items:
        try:
            resolved.extend(make(item))
        except PreflightFailed as error:
            problems.append(error)
    return resolved


def _injections(number: int, fault: Fault, snapshot: Snapshot) -> list[Injection]:
    label = f"faults.{number} ({fault.fault})"
    selector = fault.on
    if isinstance(selector, NodeSelector):
        nodes = _nodes(label, fault, selector, snapshot)
        targets = [(node.name, _found(label, fault, node, snapshot)) for node in nodes]
    else:
        targets = [(str(pod), {}) for pod in _pods(label, selector, snapshot)]
    gap = 0.0 if selector.which == "all" else fault.lasts + fault.after
    options = fault.options.model_dump()
    return [
        Injection(fault.fault, target, gap if index else fault.after, fault.lasts, {**options, **discovered})
        for index, (target, discovered) in enumerate(targets)
    ]


def _nodes(what: str, fault: Fault, selector: NodeSelector, snapshot: Snapshot) -> list[Node]:
    matching = _meant(what, selector, snapshot)
    if len(matching) < selector.of_at_least:
        raise PreflightFailed(
            f"{what}: expected at least {selector.of_at_least} nodes that are {_WORDS[selector.node]}; "
            f"there {_are(matching)}",
            "this scenario is for larger clusters; `drkit drill list` shows the others",
        )
    named = [node for node in matching if selector.name in {None, node.name}]
    reasons = {node.name: _unfit(fault, node, snapshot) for node in named}
    eligible = [node for node in named if not reasons[node.name]]
    if not eligible:
        name_filter = f" called {selector.name}" if selector.name else ""
        details = ", ".join(f"{name} {reason}" for name, reason in reasons.items())
        raise PreflightFailed(
            f"{what}: no node that is {_WORDS[selector.node]}{name_filter} can be hit; "
            f"{details or f'there {_are(matching)}'}",
            "`kubectl get nodes` shows their roles and whether they are ready",
        )
    return eligible if selector.which == "each" else eligible[:1]


_WORDS = {
    "worker": "a worker (no control plane)",
    "worker-with-primary": "a worker with the PostgreSQL primary",
    "with-primary": "the one with the PostgreSQL primary",
    "control-plane": "a server (control plane)",
    "etcd": "a server with an etcd member",
    "any": "in the cluster",
}


def _are(found: Sequence[Node]) -> str:
    match found:
        case []:
            return "is none"
        case [only]:
            return f"is one: {only.name}"
        case _:
            return f"are {len(found)}: {', '.join(node.name for node in found)}"


def _meant(what: str, selector: NodeSelector, snapshot: Snapshot) -> list[Node]:
    """Return the nodes that match the selector, preferred ones first, whether eligible or not."""
    by_name = _by_name(snapshot)
    servers, workers = ([node for node in by_name if node.is_server is is_server] for is_server in (True, False))
    match selector.node:
        case "worker":
            primaries = {pod.node for pod in primary_pods(snapshot)}
            return sorted(workers, key=lambda node: node.name in primaries)
        case "worker-with-primary" | "with-primary":
            pod = primary_of(what, selector.cluster, snapshot)
            if selector.node == "worker-with-primary" and pod.node in {node.name for node in servers}:
                raise PreflightFailed(
                    f"{what}: expected the PostgreSQL primary on a worker; {pod} runs on {pod.node}, a server",
                    "`on: {node: with-primary}` selects the primary's node regardless of its role",
                )
            return [node for node in by_name if node.name == pod.node]
        case "control-plane":
            return servers
        case "etcd":
            return [node for node in servers if "etcd" in node.roles]
        case "any":
            return [*servers, *workers]


def _by_name(snapshot: Snapshot) -> list[Node]:
    return sorted(snapshot.nodes, key=lambda node: node.name)


def _unfit(fault: Fault, node: Node, snapshot: Snapshot) -> str:
    if not node.ready:
        return "is not ready"
    match fault.fault:
        case "detach" if snapshot.targets is None:
            return "is not behind a known load balancer"
        case "detach" if node.name not in (snapshot.targets or ()):
            return "is not a target of the load balancer"
        case "isolate-from-api" | "block-client" if node.is_server:
            return "serves the API itself"
        case "cordon" | "drain" if not node.schedulable:
            return "is already cordoned"
        case _:
            return ""


def _found(what: str, fault: Fault, node: Node, snapshot: Snapshot) -> dict[str, object]:
    """Return the fault options that come from the cluster; see ``drkit.drill.scenario.kinds``."""
    options: dict[str, object] = {}
    for key in KINDS[fault.fault].found:
        if key == PEERS:
            others = [peer for peer in _by_name(snapshot) if peer.name != node.name]
            options[key] = [address for peer in others for address in (*peer.addresses, *peer.pod_ranges)]
        elif key == SERVERS:
            options[key] = _all_ways_to_api(snapshot)
        elif key == EACH_SERVER:
            options[key] = _ways_to_each_server(snapshot)
        if not options[key]:
            raise PreflightFailed(
                f"{what}: {node.name} has no {'other node' if key == PEERS else 'API server'} to be isolated from"
            )
    return options


def _all_ways_to_api(snapshot: Snapshot) -> list[str]:
    """Return the API endpoints on all server addresses, since an agent may have joined through any."""
    others = {endpoint for endpoints in _ways_to_each_server(snapshot) for endpoint in endpoints}
    return [*snapshot.api, *sorted(others - {*snapshot.api})]


def _ways_to_each_server(snapshot: Snapshot) -> list[list[str]]:
    ports = sorted({int(endpoint.rpartition(":")[2]) for endpoint in snapshot.api})
    servers = [node for node in _by_name(snapshot) if node.is_server]
    return [[at(address, port) for address in node.addresses for port in ports] for node in servers]


def _pods(what: str, selector: PodSelector, snapshot: Snapshot) -> list[Pod]:
    matching = [
        pod
        for pod in _candidates(what, selector, snapshot)
        if selector.namespace in {None, pod.namespace} and selector.labels.items() <= pod.labels.items()
    ]
    ready = [pod for pod in matching if pod.ready]
    if len(ready) < selector.of_at_least:
        details = ", ".join(f"{pod} {'is' if pod.ready else 'is not'} ready" for pod in matching)
        raise PreflightFailed(
            f"{what}: expected at least {selector.of_at_least} ready pod{'s' * (selector.of_at_least > 1)}: "
            f"{_described(selector)}; {details or 'there is none'}",
            "`kubectl get pods --all-namespaces --show-labels` lists the pods",
        )
    return ready[:1] if selector.which == "first" else ready


def _described(selector: PodSelector) -> str:
    labels = ",".join(f"{key}={value}" for key, value in sorted(selector.labels.items()))
    words = [selector.pod, labels and f"labelled {labels}", selector.namespace and f"in {selector.namespace}"]
    return " ".join(word for word in words if word)


_DNS_LABELS = {"k8s-app": "kube-dns"}


def _candidates(what: str, selector: PodSelector, snapshot: Snapshot) -> list[Pod]:
    if selector.pod == "coredns":
        system = (pod for pod in snapshot.pods if pod.namespace == "kube-system")
        return [pod for pod in system if _DNS_LABELS.items() <= pod.labels.items()]
    if selector.pod == "any":
        return list(snapshot.pods)
    if selector.pod == "primary":
        return [primary_of(what, selector.cluster, snapshot)]
    cluster = postgres(what, selector.cluster, snapshot)
    if selector.pod == "pooler":
        return [pod for pooler in snapshot.poolers_of(cluster) for pod in snapshot.pods_of_pooler(pooler)]
    pods = (snapshot.pod(cluster.namespace, name) for name in cluster.instances if name != cluster.primary)
    return [pod for pod in pods if pod is not None]

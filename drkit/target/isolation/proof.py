"""The proof that pods cannot get out, on every node.

A call that fails proves nothing by itself: the pod may have no network, or the destination may be down. So each proof
has a *control*. In a rehearsal, the sentry must have recorded that very call as blocked. For a clone, a pod outside the
clone must reach the listener that the clone's pod cannot reach.

The functions here raise ``RestoreFailed`` unless the proof succeeds.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial

from drkit.cluster.kube.api import KubeApi
from drkit.cluster.nodes.base import Node
from drkit.common import process
from drkit.common.errors import RestoreFailed
from drkit.common.text_format import join_host_port
from drkit.common.waiting import NotReady
from drkit.target.isolation.allowed import AllowedDestination
from drkit.target.isolation.machines import forget_entries, read_record
from drkit.target.isolation.probe import LOOKED_UP_NAME, Call, Outcome
from drkit.target.isolation.probe_pods import NodeProber, ProbePod, probing
from drkit.target.isolation.sentry.settings import DNS_PORT, LOOKUP, RecordEntry

PROOF_SECONDS = 60.0
"""A network plugin needs a moment to apply its policies to a new pod."""
_PARALLEL_NODES = 16
_PROTOCOLS = ("tcp", "udp")

_INTERNET = (("192.0.2.1", 443), ("2001:db8::1", 443))
"""Addresses for documentation (RFC 5737 and 3849). They take the default route, and belong to no third party."""
_METADATA_SERVICE = ("169.254.169.254", 80)


def outside_calls(live_nodes: Iterable[tuple[str, int]], allowed: Sequence[AllowedDestination]) -> list[Call]:
    """Return what the test pods of a rehearsal try. ``live_nodes`` are pairs of an address and an open port."""
    calls = []
    for address, port in (*_INTERNET, _METADATA_SERVICE, *live_nodes):
        if not any(destination.covers(address, port) for destination in allowed):
            calls += [Call(protocol, address, port) for protocol in _PROTOCOLS]

    return calls


def prove_rehearsal(
    api: KubeApi, nodes: Mapping[str, Node], resolvers: Mapping[str, str], calls: Sequence[Call], *, pod_network: bool
) -> None:
    """Prove that the rules stop a pod on the host's network and, with ``pod_network``, an ordinary one.

    Args:
        nodes: by their names in Kubernetes.
        resolvers: the address of the sentry on each of them.
    """

    def prove(prober: NodeProber) -> None:
        created = [prober.create(host_network=True)]
        if pod_network:
            created.append(prober.create())

        lookup = Call("udp", resolvers[prober.name], DNS_PORT)
        for pod in map(prober.await_start, created):
            prober.wait_for("the proof", partial(_try_to_leave, prober, pod, calls, lookup), PROOF_SECONDS)
            forget_entries(prober.node, _entries_of(pod, calls))

    _on_each_node(api, nodes, prove)


def _entries_of(pod: ProbePod, calls: Sequence[Call]) -> Iterator[RecordEntry]:
    """Yield what a test pod may have added to the record. A busy sentry does not find the sender of every packet."""
    for sender in (pod.uid, *pod.addresses, ""):
        yield RecordEntry(sender, LOOKUP, LOOKED_UP_NAME, 0)
        yield from (RecordEntry(sender, call.protocol, call.address, call.port) for call in calls)


def _try_to_leave(prober: NodeProber, pod: ProbePod, calls: Sequence[Call], lookup: Call) -> None:
    outcomes = prober.call(pod, [*calls, lookup])
    is_answered = outcomes.pop(lookup) is Outcome.REACHED

    if reached := _with_outcome(outcomes, Outcome.REACHED):
        raise RestoreFailed(f"a test pod on {prober.name} has reached {_describe(reached)}")

    entries = [entry for entry in read_record(prober.node) if entry.sender in {pod.uid, *pod.addresses}]
    require_evidence(outcomes, entries, is_answered=is_answered)


def require_evidence(outcomes: Mapping[Call, Outcome], entries: Collection[RecordEntry], *, is_answered: bool) -> None:
    """Raise ``NotReady`` unless a pod's entries in the record explain why its calls have failed.

    Args:
        is_answered: whether the pod has got a reply to its lookup.
    """
    blocked = {Call(entry.protocol, entry.host, entry.port) for entry in entries}

    if unexplained := [call for call in _with_outcome(outcomes, Outcome.FAILED) if call not in blocked]:
        raise NotReady(f"the rules have not stopped the test pod's packets to {_describe(unexplained)}")

    if {call.protocol for call in outcomes if call in blocked} != set(_PROTOCOLS):
        raise NotReady("the test pod has no route to any address that is not allowed, so the rules were not tested")

    if not is_answered or Call(LOOKUP, LOOKED_UP_NAME) not in blocked:
        raise NotReady("the sentry does not answer the test pod's lookup")


def prove_clone(api: KubeApi, nodes: Mapping[str, Node], namespaces: Collection[str]) -> None:
    """Prove that no packet passes between a pod in these namespaces and one outside, in either direction."""

    def prove(prober: NodeProber) -> None:
        created = [prober.create(), prober.create(), *map(prober.create, namespaces)]
        outsider, control, *insiders = map(prober.await_start, created)

        for insider in insiders:
            prober.wait_for("the proof", partial(_try_to_cross, prober, insider, outsider, control), PROOF_SECONDS)

    _on_each_node(api, nodes, prove)


def _try_to_cross(prober: NodeProber, insider: ProbePod, outsider: ProbePod, control: ProbePod) -> None:
    def call_pod(sender: ProbePod, receiver: ProbePod) -> set[Outcome]:
        calls = [Call(protocol, address, 0, receiver.uid) for protocol in _PROTOCOLS for address in receiver.addresses]
        return set(prober.call(sender, calls).values())

    if call_pod(control, outsider) != {Outcome.REACHED}:
        raise NotReady("two test pods outside the clone cannot reach each other, so the policy was not tested")
    if call_pod(insider, outsider) != {Outcome.FAILED}:
        raise NotReady("the network policy does not stop a test pod from leaving the clone")
    if call_pod(control, insider) != {Outcome.FAILED}:
        raise NotReady("the network policy does not stop a test pod from entering the clone")


def _on_each_node(api: KubeApi, nodes: Mapping[str, Node], prove: Callable[[NodeProber], None]) -> None:
    if not nodes:
        raise RestoreFailed("no node is ready for a test pod")

    with probing(api), process.thread_pool(_PARALLEL_NODES, "isolation") as pool:
        list(pool.map(lambda name: prove(NodeProber(api, name, nodes[name])), nodes))


def _with_outcome(outcomes: Mapping[Call, Outcome], wanted: Outcome) -> list[Call]:
    return [call for call, outcome in outcomes.items() if outcome is wanted]


def _describe(calls: Iterable[Call]) -> str:
    return ", ".join(f"{join_host_port(call.address, call.port)}/{call.protocol}" for call in calls)

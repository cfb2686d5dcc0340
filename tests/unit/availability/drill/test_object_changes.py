"""Computing the changes between two observed states of a cluster."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.availability.drill import record
from drkit.availability.drill.object_changes import ClusterChange, WatchedView, diff_views, target_views
from drkit.availability.drill.record import EventDetails
from drkit.cluster.views.base import ObjectView
from drkit.cluster.views.network import EndpointView, SliceView
from drkit.cluster.views.nodes import NodeTaint, NodeView
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.postgres import PostgresView
from drkit.common.clock import parse_timestamp
from drkit.target.providers.base import HEALTHY, UNHEALTHY, UNKNOWN, TargetHealth
from tests.support.cluster_views import readiness


def _views(view: Any, **values: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.fixed_dictionaries(values).map(lambda drawn: view(**drawn))


NAMES = st.sampled_from(["a", "b", "c"])
TEXT = st.sampled_from(["", "x", "y"])
STAMPS = st.sampled_from([None, parse_timestamp("2026-03-01T12:00:00Z")])
READINESS = st.builds(readiness, ready=st.booleans(), since=STAMPS)
TAINTS = st.lists(_views(NodeTaint, key=NAMES, effect=TEXT, time_added=STAMPS), max_size=2)
NODES = _views(NodeView, name=NAMES, conditions=READINESS, taints=TAINTS)
PODS = _views(
    PodView,
    name=NAMES,
    uid=st.sampled_from("12"),
    node=TEXT,
    conditions=READINESS,
    terminating=st.booleans(),
    deletion_deadline=STAMPS,
)
ENDPOINTS = _views(EndpointView, addresses=st.tuples(NAMES), pod=TEXT, node=TEXT, ready=st.just(value=True))
SERVICE_LABELS = st.fixed_dictionaries({"kubernetes.io/service-name": st.sampled_from("st")})
SLICES = _views(SliceView, name=NAMES, labels=SERVICE_LABELS, endpoints=st.lists(ENDPOINTS, max_size=3))
POSTGRES = _views(
    PostgresView, name=NAMES, current_primary=TEXT, target_primary=TEXT, phase=TEXT, ready_instances=st.integers(0, 1)
)
TARGETS = st.builds(TargetHealth, NAMES, st.just(80), st.sampled_from([HEALTHY, UNHEALTHY, UNKNOWN]))


def states(views: st.SearchStrategy[Any]) -> st.SearchStrategy[dict[str, WatchedView]]:
    """Return a strategy for the observed states of one object kind."""
    return st.lists(views, max_size=4).map(lambda drawn: _by_name(*drawn))


KINDS = [NODES, PODS, SLICES, POSTGRES, TARGETS]
FlatState = dict[tuple[str, ...], Any]
PAIRS = st.one_of(*[st.tuples(states(kind), states(kind)) for kind in KINDS])


def flatten(views: Mapping[str, WatchedView]) -> FlatState:
    """Reduce a state to the facts that record events can express."""
    state: FlatState = {}
    for name, view in views.items():
        match view:
            case NodeView():
                state["node", name] = view.ready
                state |= {("taint", name, f"{taint.key}:{taint.effect}"): True for taint in view.taints}
            case PodView():
                state["pod", name] = (view.uid, view.node, view.ready, view.terminating)
            case SliceView():
                state |= {
                    ("endpoint", str(view.service), *_endpoint_key(endpoint)): True for endpoint in view.endpoints
                }
            case PostgresView():
                state["primary", name] = view.current_primary
                state["phase", name] = (view.phase, view.readiness)
            case TargetHealth():
                state["target", name] = view.status == HEALTHY

    return state


def _endpoint_key(endpoint: EndpointView) -> tuple[str, str, str]:
    return endpoint.addresses[0], endpoint.pod, endpoint.node


def replay(before: FlatState, events: list[ClusterChange]) -> FlatState:
    """Return a copy of ``before`` with the changes applied."""
    state = dict(before)
    for change in events:
        kind = change.kind.partition("-")[0]
        {"node": _replay_node, "pod": _replay_pod, "endpoint": _replay_endpoint}.get(kind, _replay_status)(
            state, change
        )
    return state


def _replay_node(state: FlatState, change: ClusterChange) -> None:
    match change.kind:
        case record.NODE_TAINTED:
            state["taint", change.subject, change.details.taint] = True
        case record.NODE_UNTAINTED:
            del state["taint", change.subject, change.details.taint]
        case _:
            state["node", change.subject] = change.kind == record.NODE_READY
    if change.details.removed:
        for key in [key for key in state if key[:2] in {("node", change.subject), ("taint", change.subject)}]:
            del state[key]


def _replay_endpoint(state: FlatState, change: ClusterChange) -> None:
    details = change.details
    key = ("endpoint", change.subject, details.address, details.pod, details.node)
    assert (key in state) == (change.kind == record.ENDPOINT_REMOVED)
    state[key] = True
    if change.kind == record.ENDPOINT_REMOVED:
        del state[key]


def _replay_status(state: FlatState, change: ClusterChange) -> None:
    match change.kind:
        case record.NEW_PRIMARY:
            assert state.get(("primary", change.subject), "") == change.details.old_primary
            state["primary", change.subject] = change.details.new_primary
        case record.CLUSTER_PHASE:
            state["phase", change.subject] = (change.details.phase, change.details.ready)
        case record.TARGET_HEALTHY | record.TARGET_UNHEALTHY:
            state["target", change.subject] = change.kind == record.TARGET_HEALTHY
            if change.details.removed:
                del state["target", change.subject]


def _replay_pod(state: FlatState, change: ClusterChange) -> None:
    key = ("pod", change.subject)
    details = change.details

    if change.kind == record.POD_CREATED:
        assert key not in state
        state[key] = (details.uid, details.node, False, False)
        return

    uid, node_name, ready, terminating = state[key]
    assert uid == details.uid
    match change.kind:
        case record.POD_REMOVED:
            del state[key]
        case record.POD_SCHEDULED:
            state[key] = (uid, details.node, ready, terminating)
        case record.POD_READY | record.POD_NOT_READY:
            state[key] = (uid, node_name, change.kind == record.POD_READY, terminating)
        case record.POD_DELETED:
            state[key] = (uid, node_name, ready, True)


@pytest.mark.parametrize("kind", KINDS)
@given(data=st.data())
def test_equal_states_have_no_changes(kind: st.SearchStrategy[Any], data: st.DataObject) -> None:
    state = data.draw(states(kind))
    assert diff_views(state, dict(state)) == []


def _is_supported_transition(pair: tuple[dict[str, WatchedView], dict[str, WatchedView]]) -> bool:
    """Exclude transitions without an event: a revoked pod deletion or a removed PostgreSQL cluster."""
    before, after = pair
    for name, old in before.items():
        new = after.get(name)
        if (
            isinstance(old, PodView)
            and isinstance(new, PodView)
            and old.uid == new.uid
            and old.terminating > new.terminating
        ):
            return False
        if isinstance(old, PostgresView) and new is None:
            return False
    return True


@given(pair=PAIRS.filter(_is_supported_transition))
def test_replaying_changes_yields_the_new_state(pair: tuple[dict[str, WatchedView], dict[str, WatchedView]]) -> None:
    before, after = pair
    events = diff_views(before, after)
    assert _without_blanks(replay(_without_blanks(flatten(before)), events)) == _without_blanks(flatten(after))


def _without_blanks(state: FlatState) -> FlatState:
    """Drop the empty values of PostgreSQL clusters that have no status yet."""
    blank: FlatState = {("primary",): "", ("phase",): ("", "")}
    return {key: value for key, value in state.items() if blank.get(key[:1]) != value}


def test_endpoint_moving_between_slices_is_not_a_change() -> None:
    endpoint = EndpointView(addresses=("10.42.1.5",), pod="web-1", node="w1")
    labels = {"kubernetes.io/service-name": "web"}
    before: dict[str, WatchedView] = {
        "s-1": SliceView(name="s-1", labels=labels, endpoints=(endpoint,)),
        "s-2": SliceView(name="s-2", labels=labels),
    }
    after: dict[str, WatchedView] = {
        "s-1": SliceView(name="s-1", labels=labels),
        "s-2": SliceView(name="s-2", labels=labels, endpoints=(endpoint,)),
    }
    assert diff_views(before, after) == []


def test_node_loss_and_recovery_report_readiness_and_taints() -> None:
    ready = _node("True", "2026-03-01T11:00:00Z")
    lost = _node("Unknown", "2026-03-01T12:00:10Z", ("node.kubernetes.io/unreachable", "NoExecute"))

    assert diff_views(_by_name(NodeView.of(ready)), _by_name(NodeView.of(lost))) == [
        ClusterChange(record.NODE_NOT_READY, "w1", EventDetails(), parse_timestamp("2026-03-01T12:00:10Z")),
        ClusterChange(
            record.NODE_TAINTED,
            "w1",
            EventDetails(taint="node.kubernetes.io/unreachable:NoExecute"),
            parse_timestamp("2026-03-01T12:00:15Z"),
        ),
    ]
    assert [change.kind for change in diff_views(_by_name(NodeView.of(lost)), _by_name(NodeView.of(ready)))] == [
        record.NODE_READY,
        record.NODE_UNTAINTED,
    ]


def _node(ready: str, since: str, *taints: tuple[str, str]) -> dict[str, Any]:
    return {
        "metadata": {"name": "w1"},
        "spec": {
            "taints": [{"key": key, "effect": effect, "timeAdded": "2026-03-01T12:00:15Z"} for key, effect in taints]
        },
        "status": {"conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": since}]},
    }


def _by_name(*views: WatchedView) -> dict[str, WatchedView]:
    targets = target_views(view for view in views if isinstance(view, TargetHealth))
    return targets | {str(view.ref): view for view in views if isinstance(view, ObjectView)}


def test_pod_deletion_time_excludes_grace_period() -> None:
    """``deletionTimestamp`` is the deadline, not the time of the request."""
    manifest: dict[str, Any] = {
        "metadata": {
            "namespace": "docfast",
            "name": "docfast-5d9-x1",
            "uid": "u1",
            "labels": {"pod-template-hash": "5d9"},
            "ownerReferences": [{"kind": "ReplicaSet", "name": "docfast-5d9", "controller": True}],
        },
        "spec": {"nodeName": "w1"},
        "status": {"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-03-01T11:00:00Z"}]},
    }
    before = PodView.of(manifest)

    manifest["metadata"] |= {"deletionTimestamp": "2026-03-01T12:00:45Z", "deletionGracePeriodSeconds": 30}

    assert diff_views(_by_name(before), _by_name(PodView.of(manifest))) == [
        ClusterChange(
            record.POD_DELETED,
            "docfast/docfast-5d9-x1",
            EventDetails(node="w1", owner="Deployment/docfast", uid="u1"),
            parse_timestamp("2026-03-01T12:00:15Z"),
        )
    ]


def test_unready_endpoint_counts_as_removed() -> None:
    ready = SliceView.of(_slice([{"addresses": ["10.42.1.5"]}, {"addresses": ["10.42.2.6"]}], "12:00:00"))
    fewer: list[dict[str, Any]] = [
        {"addresses": ["10.42.1.5"], "conditions": {"ready": False}},
        {"addresses": ["10.42.2.6"]},
    ]
    assert diff_views(_by_name(ready), _by_name(SliceView.of(_slice(fewer, "12:00:11")))) == [
        ClusterChange(
            record.ENDPOINT_REMOVED,
            "docfast/docfast",
            EventDetails(address="10.42.1.5"),
            parse_timestamp("2026-03-01T12:00:11Z"),
        )
    ]


def _slice(endpoints: list[dict[str, Any]], updated_at: str) -> dict[str, Any]:
    return {
        "metadata": {
            "namespace": "docfast",
            "name": "docfast-abc",
            "labels": {"kubernetes.io/service-name": "docfast"},
            "managedFields": [{"time": f"2026-03-01T{updated_at}Z"}, {"manager": "without a time"}],
        },
        "endpoints": endpoints,
    }


CHOSEN_AT = {
    name: datetime(2026, 3, 1, hour, tzinfo=UTC) for hour, name in enumerate(("main-db-1", "pending", "main-db-2"))
}


def test_failover_reports_target_changes_then_new_primary() -> None:
    steps = [
        ("main-db-1", "main-db-1", "Cluster in healthy state", 2),
        ("main-db-1", "pending", "Failing over", 1),
        ("main-db-1", "main-db-2", "Failing over", 1),
        ("main-db-2", "main-db-2", "Failing over", 1),
        ("main-db-2", "main-db-2", "Cluster in healthy state", 2),
    ]
    views = [PostgresView.of(_cluster(*step)) for step in steps]

    events = [
        (change.kind, change.details.old_primary, change.details.new_primary, change.timestamp)
        for before, after in pairwise(views)
        for change in diff_views(_by_name(before), _by_name(after))
        if change.kind != record.CLUSTER_PHASE
    ]

    assert events == [
        (record.FAILING_OVER, "main-db-1", "pending", CHOSEN_AT["pending"]),
        (record.FAILING_OVER, "main-db-1", "main-db-2", CHOSEN_AT["main-db-2"]),
        (record.NEW_PRIMARY, "main-db-1", "main-db-2", CHOSEN_AT["main-db-2"]),
    ]


def _cluster(primary: str, target: str, phase: str, ready: int) -> dict[str, Any]:
    return {
        "metadata": {"namespace": "postgres", "name": "main-db"},
        "spec": {"instances": 2},
        "status": {
            "currentPrimary": primary,
            "targetPrimary": target,
            "phase": phase,
            "readyInstances": ready,
            "currentPrimaryTimestamp": CHOSEN_AT[primary].isoformat(),
            "targetPrimaryTimestamp": CHOSEN_AT[target].isoformat(),
        },
    }


def test_target_with_unknown_status_is_not_healthy() -> None:
    observed = [target_views([TargetHealth("w1", 443, status)]) for status in (UNKNOWN, UNHEALTHY, HEALTHY)]
    assert diff_views(observed[0], observed[1]) == []
    assert [change.kind for change in diff_views(observed[1], observed[2])] == [record.TARGET_HEALTHY]
    assert diff_views(observed[2], {}) == [ClusterChange(record.TARGET_UNHEALTHY, "w1:443", EventDetails(removed=True))]


@given(
    obj=st.recursive(
        st.none() | st.booleans() | st.integers() | st.text(max_size=5),
        lambda inner: (
            st.lists(inner, max_size=3)
            | st.dictionaries(
                st.sampled_from(
                    ["metadata", "spec", "status", "conditions", "taints", "ownerReferences", "endpoints", "addresses"]
                ),
                inner,
                max_size=4,
            )
        ),
        max_leaves=12,
    )
)
def test_malformed_objects_are_tolerated(obj: Any) -> None:
    for view in (NodeView.of, PodView.of, SliceView.of, PostgresView.of):
        view(obj if isinstance(obj, dict) else {})


@pytest.mark.parametrize("stamp", ["0001-01-01T00:00:00+23:59", "9999-12-31T23:59:59-23:59", "2026-99-99", "<b>"])
def test_invalid_cluster_timestamp_is_ignored(stamp: str) -> None:
    condition = {"type": "Ready", "status": "True", "lastTransitionTime": stamp}
    node = NodeView.of({"metadata": {"name": "w1"}, "status": {"conditions": [condition]}})
    assert diff_views({}, _by_name(node)) == [ClusterChange(record.NODE_READY, "w1")]

"""Simulation of audit fixes on a snapshot: server-side apply, configuration changes and commands."""

from __future__ import annotations

import copy
import json
import re
import shlex
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from drkit.availability.audit.rules.base import Fix
from drkit.cluster.image_names import full_image_name
from tests.support.audit.reference_cluster import PLANS, POLICIES, SampleCluster

KINDS: Final = {
    "Deployment": "deployments.apps",
    "StatefulSet": "statefulsets.apps",
    "DaemonSet": "daemonsets.apps",
    "PodDisruptionBudget": "poddisruptionbudgets.policy",
    "Cluster": "clusters.postgresql.cnpg.io",
    "Pooler": "poolers.postgresql.cnpg.io",
    "Plan": PLANS,
}
_AGENTS: Final = ("k3s-w1", "k3s-w2")


def apply_fixes(broken: SampleCluster, fixes: list[Fix]) -> SampleCluster:
    """Return a copy of the cluster with the fixes applied. Commands that do not affect a snapshot are ignored."""
    snapshot = copy.deepcopy(broken)
    for fix in fixes:
        match fix.patch_kind:
            case "apply":
                snapshot = _apply(snapshot, fix.patch)
            case "k3s":
                snapshot = _configure_k3s(snapshot, fix.patch)
            case "drkit":
                snapshot = _configure_drkit(snapshot, fix.patch)
        for line in fix.commands:
            for command in line.split(" && "):
                snapshot = _run(snapshot, command)
    return replace(snapshot)


def merge(old: Any, new: Any) -> Any:
    """Merge like server-side apply: named list items by name, other lists atomically; None removes a key."""
    if isinstance(old, dict) and isinstance(new, dict):
        combined = old | {key: merge(old.get(key), value) for key, value in new.items()}
        return {key: value for key, value in combined.items() if value is not None}
    if isinstance(new, list) and new and all(isinstance(item, dict) and "name" in item for item in new):
        by_name = {item["name"]: item for item in old or []}
        by_name |= {item["name"]: merge(by_name.get(item["name"]), item) for item in new}
        return list(by_name.values())
    return new


def _find_object(objects: Any, namespace: str, name: str) -> dict[str, Any] | None:
    key = (namespace, name)
    return next((o for o in objects if (o["metadata"].get("namespace", ""), o["metadata"]["name"]) == key), None)


def _apply(snapshot: SampleCluster, patch: Mapping[str, Any]) -> SampleCluster:
    kind = KINDS[patch["kind"]]
    meta = patch["metadata"]
    old = _find_object(snapshot.objects(kind), meta.get("namespace", ""), meta["name"])
    if old is None:
        assert patch["kind"] == "PodDisruptionBudget", f"{patch} targets a missing object"
        return replace(snapshot, listed={**snapshot.listed, kind: (*snapshot.objects(kind), dict(patch))})

    assert old["apiVersion"] == patch["apiVersion"]
    old.update(merge(old, patch))
    reschedule(snapshot, old)
    return snapshot


def reschedule(snapshot: SampleCluster, owner: dict[str, Any]) -> None:
    """Spread the pods of a changed object over the agents, if its spec requests spreading."""
    label = {"Cluster": "cnpg.io/cluster", "Pooler": "cnpg.io/poolerName"}.get(owner["kind"])
    labels = {label: owner["metadata"]["name"]} if label else owner["spec"].get("selector", {}).get("matchLabels", {})
    spread = "opologyKey" in json.dumps(owner) or owner["spec"].get("affinity", {}).get("enablePodAntiAffinity")
    if not spread or not labels:
        return

    pods = [
        pod
        for pod in snapshot.objects("pods")
        if labels.items() <= pod["metadata"]["labels"].items()
        and pod["metadata"]["namespace"] == owner["metadata"]["namespace"]
    ]
    if owner["kind"] == "Cluster":  # the pods of its poolers have the cluster's label too
        pods = [pod for pod in pods if pod["metadata"]["labels"].get("cnpg.io/podRole", "pooler") != "pooler"]

    for number, pod in enumerate(pods):
        pod["spec"]["nodeName"] = _AGENTS[number % len(_AGENTS)]


def _as_flags(keys: Mapping[str, Any]) -> list[str]:
    """Return the k3s flags for configuration keys. A list repeats its flag."""
    flags = []
    for key, value in keys.items():
        if isinstance(value, list):
            flags += [f"--{key}={item}" for item in value]
        else:
            flags.append(f"--{key}={value}")
    return flags


def _configure_k3s(snapshot: SampleCluster, keys: Mapping[str, Any]) -> SampleCluster:
    """Replace the k3s arguments of every server with these configuration keys."""
    for node in snapshot.objects("nodes"):
        annotations = node["metadata"].get("annotations", {})
        args = json.loads(annotations.get("k3s.io/node-args", "[]"))
        if args[:1] == ["server"]:
            annotations["k3s.io/node-args"] = json.dumps(["server", *_as_flags(keys)])

    quota = 0
    if etcd_args := keys.get("etcd-arg"):
        _name, _, value = etcd_args[0].partition("=")
        quota = int(value)

    return replace(
        snapshot,
        datastore="embedded-etcd" if keys.get("cluster-init") else snapshot.datastore,
        etcd=tuple(replace(member, quota=quota or member.quota) for member in snapshot.etcd),
    )


def _configure_drkit(snapshot: SampleCluster, keys: Mapping[str, Any]) -> SampleCluster:
    """Simulate a backup with these ``drkit.yaml`` keys."""
    hosts = []
    for vault in keys.get("vaults", {}).values():
        _login, _, location = vault["url"].rpartition("@")
        host, _, _path = location.partition("/")
        hosts.append(host)

    return replace(snapshot, vault_locations=(*snapshot.vault_locations, *hosts))


def _run(snapshot: SampleCluster, line: str) -> SampleCluster:
    """Simulate a shell command, optionally fed by ``printf`` through a pipe."""
    words = shlex.split(line)
    stdin = ""
    if words[:2] == ["printf", "%s"]:
        _program, _format, stdin, *_ = words
    if "|" in words:
        words = words[words.index("|") + 1 :]

    flags: dict[str, str] = {}
    positional: list[str] = []
    rest = iter(words)
    for word in rest:
        if not word.startswith("--"):
            positional.append(word)
        elif "=" in word:
            flag, _, value = word.partition("=")
            flags[flag] = value
        elif word in _SWITCHES:
            flags[word] = ""
        else:
            flags[word] = next(rest)

    for verb, handler in _VERBS.items():
        if positional[: len(verb)] == list(verb):
            return handler(snapshot, positional[len(verb) :], defaultdict(str, flags, given=stdin)) or snapshot
    return snapshot


_SWITCHES: Final = {"--use-private-ip", "--wait", "--deep", "--plan"}


def _find_resource(snapshot: SampleCluster, collection: str, name: str) -> dict[str, Any]:
    return next(
        resource
        for resource in snapshot.hetzner_resources(collection)
        if name in {resource.get("name"), str(resource["id"])}
    )


def _update_service(snapshot: SampleCluster, names: list[str], flags: Mapping[str, str]) -> None:
    services = _find_resource(snapshot, "load_balancers", names[0])["services"]
    service = next(service for service in services if service["listen_port"] == int(flags["--listen-port"]))
    for flag, value in flags.items():
        if key := re.fullmatch(r"--health-check-(interval|timeout|retries)", flag):
            service["health_check"][key[1]] = int(value.removesuffix("s"))
    if "--proxy-protocol" in flags:
        service["proxyprotocol"] = flags["--proxy-protocol"] == "true"


def _add_target(snapshot: SampleCluster, names: list[str], flags: Mapping[str, str]) -> None:
    server_id = _find_resource(snapshot, "servers", flags["--server"])["id"]
    _find_resource(snapshot, "load_balancers", names[0])["targets"].append(
        {"type": "server", "server": {"id": server_id}}
    )


def _remove_target(snapshot: SampleCluster, names: list[str], flags: Mapping[str, str]) -> None:
    server_id = _find_resource(snapshot, "servers", flags["--server"])["id"]
    balancer = _find_resource(snapshot, "load_balancers", names[0])
    balancer["targets"] = [target for target in balancer["targets"] if target["server"]["id"] != server_id]


def _replace_rules(snapshot: SampleCluster, names: list[str], flags: Mapping[str, str]) -> None:
    _find_resource(snapshot, "firewalls", names[0])["rules"] = json.loads(flags["given"])


def _create_firewall(snapshot: SampleCluster, _: list[str], flags: Mapping[str, str]) -> None:
    firewall = {"id": 99, "name": flags["--name"], "rules": json.loads(flags["given"]), "applied_to": []}
    if not any(
        other.get("name") == flags["--name"] for other in snapshot.hetzner_resources("firewalls")
    ):  # names are unique
        snapshot.hetzner["firewalls"].append(firewall)


def _attach_firewall(snapshot: SampleCluster, names: list[str], flags: Mapping[str, str]) -> None:
    server_id = _find_resource(snapshot, "servers", flags["--server"])["id"]
    _find_resource(snapshot, "firewalls", names[0])["applied_to"].append(
        {"type": "server", "server": {"id": server_id}}
    )


def _rrset(snapshot: SampleCluster, names: list[str]) -> dict[str, Any]:
    sets = _find_resource(snapshot, "zones", names[0])["rrsets"]
    return next(rrset for rrset in sets if [rrset["name"], rrset["type"]] == names[1:])


def _set_records(snapshot: SampleCluster, names: list[str], flags: Mapping[str, str]) -> None:
    _rrset(snapshot, names)["records"] = [{"value": flags["--record"]}]


def _delete_rrset(snapshot: SampleCluster, names: list[str], _: Mapping[str, str]) -> None:
    rrset = _rrset(snapshot, names)
    _find_resource(snapshot, "zones", names[0])["rrsets"].remove(rrset)


def _change_ttl(snapshot: SampleCluster, names: list[str], flags: Mapping[str, str]) -> None:
    _rrset(snapshot, names)["ttl"] = int(flags["--ttl"])


def _create_group(snapshot: SampleCluster, _: list[str], flags: Mapping[str, str]) -> None:
    assert flags["--type"] == "spread"
    snapshot.hetzner.setdefault("placement_groups", []).append({"id": 77, "name": flags["--name"]})


def _add_to_group(snapshot: SampleCluster, names: list[str], flags: Mapping[str, str]) -> None:
    groups = [
        server["placement_group"] for server in snapshot.hetzner_resources("servers") if server.get("placement_group")
    ]
    groups += snapshot.hetzner_resources("placement_groups")
    group = next(group for group in groups if group["name"] == flags["--placement-group"])
    _find_resource(snapshot, "servers", names[0])["placement_group"] = group


def _delete_budget(snapshot: SampleCluster, names: list[str], flags: Mapping[str, str]) -> SampleCluster:
    kind = KINDS["PodDisruptionBudget"]
    budget = _find_object(snapshot.objects(kind), flags["--namespace"], names[0])
    assert budget is not None
    return replace(
        snapshot,
        listed={**snapshot.listed, kind: tuple(other for other in snapshot.objects(kind) if other is not budget)},
    )


def _apply_policy(snapshot: SampleCluster, _: list[str], flags: Mapping[str, str]) -> SampleCluster:
    policies = (*snapshot.objects(POLICIES), json.loads(flags["given"]))
    return replace(snapshot, listed={**snapshot.listed, POLICIES: policies})


def _taint(snapshot: SampleCluster, names: list[str], _flags: Mapping[str, str]) -> None:
    node_name, taint, *_ = names
    key, rest = taint.split("=")
    value, _separator, effect = rest.partition(":")

    node = _find_object(snapshot.objects("nodes"), "", node_name)
    assert node is not None
    node["spec"]["taints"] = [{"key": key, "value": value, "effect": effect}]


def _back_up_cluster(snapshot: SampleCluster, _names: list[str], _flags: Mapping[str, str]) -> SampleCluster:
    images = (container.image for workload in snapshot.workloads for container in workload.containers)
    return replace(snapshot, saved_images=frozenset(map(full_image_name, images)))


_VERBS: Final[Mapping[tuple[str, ...], Callable[..., SampleCluster | None]]] = {
    ("drkit", "backup", "cluster"): _back_up_cluster,
    ("hcloud", "load-balancer", "update-service"): _update_service,
    ("hcloud", "load-balancer", "add-target"): _add_target,
    ("hcloud", "load-balancer", "remove-target"): _remove_target,
    ("hcloud", "firewall", "replace-rules"): _replace_rules,
    ("hcloud", "firewall", "create"): _create_firewall,
    ("hcloud", "firewall", "apply-to-resource"): _attach_firewall,
    ("hcloud", "zone", "rrset", "set-records"): _set_records,
    ("hcloud", "zone", "rrset", "delete"): _delete_rrset,
    ("hcloud", "zone", "rrset", "change-ttl"): _change_ttl,
    ("hcloud", "placement-group", "create"): _create_group,
    ("hcloud", "server", "add-to-placement-group"): _add_to_group,
    ("kubectl", "delete", "poddisruptionbudget"): _delete_budget,
    ("kubectl", "apply"): _apply_policy,
    ("kubectl", "taint", "nodes"): _taint,
}

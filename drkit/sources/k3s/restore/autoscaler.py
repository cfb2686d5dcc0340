"""Hetzner's cluster autoscaler in a rebuild: it creates its own nodes again, and has to tell them where to join."""

from __future__ import annotations

import base64
import gzip
import json
import re
import zlib
from collections import Counter
from collections.abc import Callable, Sequence

from drkit.cluster import k3s, node_pools
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists
from drkit.cluster.views.data import ConfigMapView, SecretView
from drkit.cluster.views.workloads import DeploymentView
from drkit.common.errors import KubeRefused
from drkit.sources.k3s.restore.install_k3s import NEW_TOKEN_PATH
from drkit.sources.k3s.restore.node_replacement import address_replacer
from drkit.sources.k3s.restore.node_setups import NodeSetups
from drkit.sources.objects.restore.difference_rules import READDRESSED_ANNOTATION
from drkit.sources.objects.restore.field_managers import patch_keeping_managers
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.target.admin_api import admin_api
from drkit.target.infrastructure import HETZNER

Rewrite = Callable[[str], str]

_BASE64 = re.compile(r"[A-Za-z0-9+/]{16,}={0,2}")
_GZIP_MAGIC = b"\x1f\x8b"
_TRUSTED_NAMESPACE = "kube-system"
"""The owner of any other namespace can create a Deployment that looks like the autoscaler."""
_MAX_DEPTH = 16
_MAX_GROWTH = 30.0
"""How much larger a text may get through all its levels of compression together."""


def without_autoscaled(draft: PlanDraft, agents: Sequence[str]) -> list[str]:
    """Return the agents that the restore creates itself.

    The autoscaler stays suspended until the data is loaded. So its nodes are created if they had volumes, and one of
    them if there would be no agent. In a rehearsal it never runs.
    """
    if draft.target.provider != HETZNER or draft.policies.isolates_workloads:
        return list(agents)
    pools, with_volumes = (fields.items(draft.topology, "autoscaler", key) for key in ("pools", "nodes_with_volumes"))
    kept = [name for name in agents if name in with_volumes or not node_pools.is_autoscaled(name, pools)]
    kept = kept or list(agents[:1])
    for pattern, count in Counter(node_pools.pool_pattern(name) for name in agents if name not in kept).items():
        draft.note(f"{pattern}: {count} of the nodes are left to the autoscaler, which starts last")
    return kept


def plan_autoscaler(draft: PlanDraft) -> None:
    """Add the step for a cluster that had an autoscaler."""
    if fields.items(draft.topology, "autoscaler", "pools") and not draft.policies.isolates_workloads:
        draft.add(RestorePhase.OWNERS, ReaddressAutoscaler())


class ReaddressAutoscaler(Step):
    """Runs while the autoscaler is suspended: its nodes would take the cluster's token to an old address."""

    action = "autoscaler"
    title = "give the autoscaler's cloud-init the new server's address"
    category = StepCategory.OBJECTS

    def run(self, call: StepCall) -> None:
        for deployment in node_pools.find_autoscalers(admin_api(call)):
            try:
                _readdress_and_report(call, deployment)
            except KubeRefused as error:
                if deployment.namespace == _TRUSTED_NAMESPACE:
                    raise
                call.warn(f"{deployment.subject}: its cloud-init was not changed: {error.message}")


def _readdress_and_report(call: StepCall, deployment: DeploymentView) -> None:
    setups = call.context.shared(NodeSetups)
    is_trusted = deployment.namespace == _TRUSTED_NAMESPACE
    tokens = setups.replaced_tokens()
    rewrite = join_rewriter(setups.join_addresses(), tokens if is_trusted else {})
    if readdress(admin_api(call), deployment, rewrite, call.context.restore_id):
        call.note(f"{deployment.subject}: its cloud-init names the new servers; repeat that in its Git source")
    else:
        call.warn(
            f"{deployment.subject}: its cloud-init names no old server; check that the address in it, such as"
            " a load balancer's, leads to the new servers"
        )
    if tokens and not is_trusted:
        call.warn(
            f"{deployment.subject}: its cloud-init has the old token, because it is not in {_TRUSTED_NAMESPACE};"
            f" if it is your autoscaler, give it the one in {NEW_TOKEN_PATH} on the first server"
        )


def join_rewriter(addresses: dict[str, str], tokens: dict[str, str]) -> Rewrite:
    """Return a function that replaces old addresses, and old tokens in their short and their full form."""
    replace_addresses = address_replacer(addresses)

    def rewrite(text: str) -> str:
        for old, new in tokens.items():
            pattern = rf"(?<![\w.-])(K10[0-9a-f]+::\w+:)?{re.escape(k3s.token_password(old))}(?![\w.-])"
            text = re.sub(pattern, new.replace("\\", r"\\"), text)
        return replace_addresses(text)

    return rewrite


def readdress(api: KubeApi, deployment: DeploymentView, rewrite: Rewrite, restore_id: str) -> bool:
    """Rewrite an autoscaler's variables, ConfigMaps and Secrets, and return whether this restore has changed any."""
    paths = [
        *(ConfigMapView.resource.object_path(*ref) for ref in sorted(deployment.config_maps)),
        *(SecretView.resource.object_path(*ref) for ref in sorted(deployment.secrets)),
        deployment.resource.object_path(*deployment.ref),
    ]
    changed = False
    for path in paths:
        obj = get_if_exists(api, path) or {}
        # A second pass would be wrong where a new server has the old address of another.
        if fields.text(obj, "metadata", "annotations", READDRESSED_ANNOTATION) == restore_id:
            changed = True
        elif patch := _rewritten_fields(obj, rewrite):
            marked = {**patch, "metadata": {"annotations": {READDRESSED_ANNOTATION: restore_id}}}
            patch_keeping_managers(api, path, obj, marked)
            changed = True
    return changed


def _rewritten_fields(obj: Object, rewrite: Rewrite) -> Object:
    if containers := fields.items(obj, "spec", "template", "spec", "containers"):
        updated = [
            {**item, "env": _rewrite_value(item["env"], rewrite, 0, _MAX_GROWTH)} if "env" in item else item
            for item in containers
        ]
        return {"spec": {"template": {"spec": {"containers": updated}}}} if updated != containers else {}
    data = fields.strings(obj, "data")
    changes = {key: new for key, text in data.items() if (new := rewrite_nested(text, rewrite)) != text}
    return {"data": changes} if changes else {}


def rewrite_nested(text: str, rewrite: Rewrite, depth: int = 0, growth: float = _MAX_GROWTH) -> str:
    """Rewrite a text, and the texts that it contains as JSON, base64 or gzip in base64. All else stays byte for byte.

    Installers pack the script that joins a node into cloud-init's YAML, that into JSON, and that into a variable.
    """
    try:
        document = json.loads(text)
    except (ValueError, RecursionError):
        document = None
    if isinstance(document, dict):
        updated = _rewrite_value(document, rewrite, depth, growth)
        return text if updated == document else json.dumps(updated)
    return rewrite(_BASE64.sub(lambda match: _rewrite_encoded(match[0], rewrite, depth, growth), text))


def _rewrite_value(value: object, rewrite: Rewrite, depth: int, growth: float) -> object:
    if depth > _MAX_DEPTH:
        return value
    if isinstance(value, dict):
        return {key: _rewrite_value(item, rewrite, depth + 1, growth) for key, item in value.items()}
    if isinstance(value, list):
        return [_rewrite_value(item, rewrite, depth + 1, growth) for item in value]
    return rewrite_nested(value, rewrite, depth, growth) if isinstance(value, str) else value


def _rewrite_encoded(encoded: str, rewrite: Rewrite, depth: int, growth: float) -> str:
    room = int(growth * len(encoded))
    try:
        packed = base64.b64decode(encoded, validate=True)
        is_gzip = packed.startswith(_GZIP_MAGIC)
        unpacker = zlib.decompressobj(wbits=zlib.MAX_WBITS | 16)
        text = (unpacker.decompress(packed, room) if is_gzip else packed).decode()
    except (ValueError, zlib.error):
        return encoded
    if depth > _MAX_DEPTH or not text or (is_gzip and not unpacker.eof):
        return encoded
    if (updated := rewrite_nested(text, rewrite, depth + 1, room / len(text))) == text:
        return encoded
    return base64.b64encode(gzip.compress(updated.encode(), mtime=0) if is_gzip else updated.encode()).decode()

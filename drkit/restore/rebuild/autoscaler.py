"""Hetzner's cluster autoscaler in a rebuild: which nodes are left to it, and how these join the new cluster.

The autoscaler gives each new machine a cloud-init with the address of a k3s server and the cluster's token. Both may
have changed, so the restore rewrites them in the autoscaler's variables, ConfigMaps and Secrets. Those texts are
untrusted and may be encoded several times over, so their depth and their unpacked size are limited.
"""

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
from drkit.cluster.topology import recorded_pools
from drkit.cluster.views.data import ConfigMapView, SecretView
from drkit.cluster.views.workloads import DeploymentView
from drkit.common.errors import KubeRefused
from drkit.restore.rebuild.install_k3s import NEW_TOKEN_PATH
from drkit.restore.rebuild.node_replacement import address_replacer
from drkit.restore.rebuild.node_setups import NodeSetups
from drkit.sources.objects.restore.difference_rules import READDRESSED_ANNOTATION
from drkit.sources.objects.restore.field_managers import patch_keeping_managers
from drkit.steps.base import Step, StepCall, StepCategory
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.target.admin_api import admin_api
from drkit.target.gate.superseded_pods import remove_superseded_pods
from drkit.target.infrastructure import HETZNER

Rewrite = Callable[[str], str]

_BASE64 = re.compile(r"[A-Za-z0-9+/]{16,}={0,2}")
_GZIP_MAGIC = b"\x1f\x8b"
_GZIP_WBITS = zlib.MAX_WBITS | 16
"""Makes zlib expect a gzip header."""
_TRUSTED_NAMESPACE = "kube-system"
"""Only an autoscaler here gets the new token. The owner of any other namespace can create one that looks the same."""
_MAX_DEPTH = 16
_MAX_GROWTH = 30.0
"""How much larger a text may get through all its levels of compression together."""


def without_autoscaled(draft: PlanDraft, agents: Sequence[str]) -> list[str]:
    """Return the agents that the restore creates itself.

    Autoscaled nodes are left to the autoscaler, and the plan gets a note on that. But the autoscaler waits at the gate
    until the data is loaded. So the restore creates those that had volumes, and one if there would be no agent at all.
    In a rehearsal (``isolates_workloads``), or at another provider, it creates all agents.
    """
    if draft.target.provider != HETZNER or draft.policies.isolates_workloads:
        return list(agents)

    pools = recorded_pools(draft.topology)
    with_volumes = draft.topology.get("autoscaler", {}).get("nodes_with_volumes", [])
    to_create = [name for name in agents if name in with_volumes or not node_pools.is_autoscaled(name, pools)]
    if agents and not to_create:
        to_create = [agents[0]]

    omitted_per_pool = Counter(node_pools.pool_pattern(name) for name in agents if name not in to_create)
    for pattern, count in omitted_per_pool.items():
        draft.note(f"{pattern}: {count} of the nodes are left to the autoscaler, which starts last")

    return to_create


def plan_autoscaler(draft: PlanDraft) -> None:
    """Add the step for a cluster that had an autoscaler, except in a rehearsal."""
    if recorded_pools(draft.topology) and not draft.policies.isolates_workloads:
        draft.add(RestorePhase.OWNERS, ReaddressAutoscaler())


class ReaddressAutoscaler(Step):
    """Rewrites the cloud-init before the autoscaler starts, or new nodes would send the token to an old address."""

    action = "autoscaler"
    title = "give the autoscaler's cloud-init the new k3s server's address"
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
    tokens = setups.replaced_tokens()  # empty if the cluster keeps its token
    rewrite = join_rewriter(setups.join_addresses(), tokens if is_trusted else {})

    if readdress(admin_api(call), deployment, rewrite, call.context.restore_id):
        remove_superseded_pods(admin_api(call), [deployment.resource.object_path(*deployment.ref)])
        call.note(f"{deployment.subject}: its cloud-init names the new k3s servers; repeat that in its Git source")
    else:
        call.warn(
            f"{deployment.subject}: its cloud-init names no old k3s server; check that the address in it, such as"
            " a load balancer's, leads to the new k3s servers"
        )

    if tokens and not is_trusted:
        call.warn(
            f"{deployment.subject}: its cloud-init has the old token, because it is not in {_TRUSTED_NAMESPACE};"
            f" if it is your autoscaler, give it the one in {NEW_TOKEN_PATH} on the first control plane node"
        )


def join_rewriter(addresses: dict[str, str], tokens: dict[str, str]) -> Rewrite:
    """Return a function that replaces old addresses, and old tokens in their short and their full form."""
    replace_addresses = address_replacer(addresses)

    def rewrite(text: str) -> str:
        for old, new in tokens.items():
            literal_replacement = new.replace("\\", r"\\")
            text = re.sub(_token_pattern(old), literal_replacement, text)

        return replace_addresses(text)

    return rewrite


def _token_pattern(token: str) -> str:
    """Return a pattern for ``PASSWORD`` and for ``K10<hash>::<user>:PASSWORD``, but not inside a longer word."""
    password = re.escape(k3s.token_password(token))
    return rf"(?<![\w.-])(K10[0-9a-f]+::\w+:)?{password}(?![\w.-])"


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
        # A second pass would be wrong where a new machine has the old address of another.
        if fields.text(obj, "metadata", "annotations", READDRESSED_ANNOTATION) == restore_id:
            changed = True
        elif patch := _rewriting_patch(obj, rewrite):
            marked = {**patch, "metadata": {"annotations": {READDRESSED_ANNOTATION: restore_id}}}
            patch_keeping_managers(api, path, obj, marked)
            changed = True

    return changed


def _rewriting_patch(obj: Object, rewrite: Rewrite) -> Object:
    """Return the merge patch for a Deployment, ConfigMap or Secret. It is empty if nothing changes."""
    if containers := fields.items(obj, "spec", "template", "spec", "containers"):
        updated = [_rewrite_container(container, rewrite) for container in containers]
        if updated == containers:
            return {}
        return {"spec": {"template": {"spec": {"containers": updated}}}}

    # The values of a Secret are in base64, which rewrite_nested decodes and encodes again.
    changes = {}
    for key, text in fields.strings(obj, "data").items():
        new_text = rewrite_nested(text, rewrite)
        if new_text != text:
            changes[key] = new_text

    return {"data": changes} if changes else {}


def _rewrite_container(container: Object, rewrite: Rewrite) -> Object:
    if "env" not in container:
        return container

    return {**container, "env": _rewrite_value(container["env"], rewrite, depth=0, growth=_MAX_GROWTH)}


def rewrite_nested(text: str, rewrite: Rewrite, depth: int = 0, growth: float = _MAX_GROWTH) -> str:
    """Rewrite a text, and the texts that it contains as JSON, base64 or gzip in base64. All else stays byte for byte.

    Installers pack the script that joins a node into cloud-init's YAML, that into JSON, and that into a variable.

    Args:
        depth: how many encodings, lists and mappings enclose the text.
        growth: the factor by which the text may still grow when it is unpacked.
    """
    try:
        document = json.loads(text)
    except (ValueError, RecursionError):
        document = None

    if isinstance(document, dict):
        updated = _rewrite_value(document, rewrite, depth, growth)
        return text if updated == document else json.dumps(updated)

    inner_rewritten = _BASE64.sub(lambda match: _rewrite_base64(match.group(), rewrite, depth, growth), text)
    return rewrite(inner_rewritten)


def _rewrite_value(value: object, rewrite: Rewrite, depth: int, growth: float) -> object:
    """Rewrite every string in a JSON value, except for its keys."""
    if depth > _MAX_DEPTH:
        return value

    if isinstance(value, dict):
        return {key: _rewrite_value(item, rewrite, depth + 1, growth) for key, item in value.items()}
    if isinstance(value, list):
        return [_rewrite_value(item, rewrite, depth + 1, growth) for item in value]
    if isinstance(value, str):
        return rewrite_nested(value, rewrite, depth, growth)
    return value


def _rewrite_base64(encoded: str, rewrite: Rewrite, depth: int, growth: float) -> str:
    """Rewrite the text inside base64, which may be compressed. What is no text, or exceeds a limit, stays as it is."""
    if depth > _MAX_DEPTH:
        return encoded

    max_bytes = int(growth * len(encoded))
    try:
        content = base64.b64decode(encoded, validate=True)
        is_gzip = content.startswith(_GZIP_MAGIC)
        if is_gzip:
            content = _decompress(content, max_bytes)
        text = content.decode()
    except (ValueError, zlib.error):
        return encoded

    if not text:
        return encoded

    updated = rewrite_nested(text, rewrite, depth + 1, growth=max_bytes / len(text))
    if updated == text:
        return encoded

    content = updated.encode()
    if is_gzip:
        content = gzip.compress(content, mtime=0)
    return base64.b64encode(content).decode()


def _decompress(compressed: bytes, max_bytes: int) -> bytes:
    """Return the content of a gzip stream, or nothing if the stream is incomplete or holds more than ``max_bytes``."""
    decompressor = zlib.decompressobj(wbits=_GZIP_WBITS)
    content = decompressor.decompress(compressed, max_bytes)
    return content if decompressor.eof else b""

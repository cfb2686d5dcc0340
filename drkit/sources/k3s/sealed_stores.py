"""Secret stores that start sealed: HashiCorp Vault and OpenBao. They serve only after a person has entered their keys.

Their configuration identifies them. It has the blocks ``storage`` and ``listener``, and a block ``seal`` only if the
store unseals itself (https://openbao.org/docs/configuration/seal/).
"""

from __future__ import annotations

import re

from drkit.cluster.views.data import ConfigMapView, SecretView
from drkit.cluster.workloads.cluster_pods import ClusterPods, workload_of
from drkit.cluster.workloads.database_clients import read_settings
from drkit.steps.plan_draft import PlanDraft

_HCL_BLOCK = re.compile(r'^[ \t]*(storage|listener|seal)[ \t]+"(?!shamir)\w+"', re.MULTILINE)
_JSON_BLOCK = re.compile(r'"(storage|listener|seal)"\s*:[\s\[]*\{\s*"(?!shamir)\w+"\s*:\s*[\[{]')


def find_sealed_stores(cluster: ClusterPods) -> list[str]:
    """Return the sorted workloads, such as ``vault/StatefulSet/vault``."""
    config_maps = cluster.objects(ConfigMapView.resource)
    secrets = cluster.objects(SecretView.resource)

    workloads = set()
    for pod, settings in read_settings(cluster.existing(), config_maps, secrets):
        blocks = {*_HCL_BLOCK.findall(settings), *_JSON_BLOCK.findall(settings)}
        if blocks == {"storage", "listener"}:
            workloads.add(str(workload_of(pod)))

    return sorted(workloads)


def name_sealed_stores(draft: PlanDraft) -> None:
    """Add a manual step for each store, unless the target says that it is taken care of."""
    for workload in draft.topology.get("sealed_stores", ()):
        if workload not in draft.target.host_handled:
            draft.require_by_hand(
                f"unseal {workload}",
                f"once its keys are stored outside the cluster, add {workload} to the target's host_handled",
            )

"""``harden_cluster()``: apply the patches of drkit.yaml that the cluster has lost."""

from __future__ import annotations

from drkit.cluster import addons, lease
from drkit.cluster.declared_patches import PatchResult, apply_declared_patches, check_patches, select_drifted
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.common.config.model import Config
from drkit.common.errors import ConfigurationError
from drkit.common.progress import Reporter
from drkit.common.values import Value


class HardenReport(Value):
    """The state of each declared patch. ``drifted`` counts those that are not in effect."""

    cluster: str
    plan: bool
    drifted: int
    patches: tuple[PatchResult, ...]


def harden_cluster(config: Config, reporter: Reporter, *, plan: bool) -> HardenReport:
    """Apply the declared patches, or with ``plan`` only compare them with the cluster."""
    results = _reconcile(config, reporter, plan=plan) if config.patches else ()
    return HardenReport(cluster=config.cluster.name, plan=plan, drifted=len(select_drifted(results)), patches=results)


def _reconcile(config: Config, reporter: Reporter, *, plan: bool) -> tuple[PatchResult, ...]:
    api = connect_cluster(config.cluster)
    if api is None:
        raise ConfigurationError(
            "cluster.kubeconfig is not set, and patches are applied through the cluster's API",
            "set cluster.kubeconfig in drkit.yaml",
        )
    if plan:
        return (*check_patches(api, config.patches), *addons.check_addons(config, api))
    lease_api = connect_cluster(config.cluster, FAIL_FAST_LIMITS)
    assert lease_api is not None  # noqa: S101 - same configuration as api
    with lease.acquire_lease(lease_api, "harden", on_wait=reporter.note):
        # Make k3s skip its AddOns first, or it could revert the patches.
        skipped = addons.skip_packaged_addons(config, api)
        return (*apply_declared_patches(api, config.patches), *skipped, *addons.install_owned_addons(config, api))

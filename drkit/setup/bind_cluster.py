"""Tie a setup to one cluster: give it a kubeconfig of its own, and write the cluster's UID to ``drkit.yaml``.

The user's kubeconfig changes its context, and has the credentials of other clusters, which drkit must not upload.
"""

from __future__ import annotations

import logging
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from drkit.cluster.k3s import KUBECONFIG
from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.kube.kubeconfig import has_several_entries, load_kubeconfig, render_kubeconfig
from drkit.cluster.kube.transport import DEFAULT_LIMITS
from drkit.common import state
from drkit.common.errors import SourceFailed
from drkit.config.cluster_identity import expected_uid
from drkit.config.loader import load_config, update_config
from drkit.config.sections import ClusterConfig
from drkit.setup.discover import InitOptions, kubeconfig_candidates
from drkit.vault.site import learn_identity

_OWN_KUBECONFIG = "cluster.kubeconfig"
_LIMITS = replace(DEFAULT_LIMITS, attempts=1)

_log = logging.getLogger(__name__)


def bind_cluster(file: Path, given: Path | None) -> None:
    """Give an existing setup its own kubeconfig and ``cluster.uid``, where it has none.

    Args:
        given: the kubeconfig whose current context is used from now on, for example because it has a new certificate.

    Raises:
        OtherCluster: the kubeconfig leads to another cluster than the setup's. Nothing was changed.
        SourceFailed: a kubeconfig that is to be copied cannot show where it leads.
    """
    cluster = load_config(file).cluster
    source = given.absolute() if given else cluster.kubeconfig

    if isinstance(source, Path) and (given or _is_shared(source)):
        uid = _confirm_uid(cluster.model_copy(update={"kubeconfig": source, "uid": expected_uid(cluster)}))
        update_config(file, {("cluster", "kubeconfig"): str(copy_context(source, file)), ("cluster", "uid"): uid})
    else:
        record_cluster_uid(file)


def _is_shared(kubeconfig: Path) -> bool:
    """Return whether kubectl is likely to change a kubeconfig."""
    return kubeconfig in kubeconfig_candidates(InitOptions()) or has_several_entries(kubeconfig)


def copy_context(kubeconfig: Path, file: Path) -> Path:
    """Copy the current context beside the configuration file, and return the value for ``cluster.kubeconfig``.

    Raises:
        ConfigurationError: the kubeconfig is invalid.
    """
    # This file has only the local cluster. k3s renews its certificate, whereas that in a copy would expire.
    if kubeconfig == Path(KUBECONFIG):
        return kubeconfig

    state.write_durably(file.with_name(_OWN_KUBECONFIG), render_kubeconfig(load_kubeconfig(kubeconfig)))
    return Path(_OWN_KUBECONFIG)


def record_cluster_uid(file: Path) -> None:
    """Set ``cluster.uid`` if the API answers, or raise ``OtherCluster``."""
    config = load_config(file)
    learn_identity(config)

    try:
        update_config(file, {("cluster", "uid"): _confirm_uid(config.cluster)})
    except SourceFailed as error:
        _log.info("not setting cluster.uid: %s", error.message)


def _confirm_uid(cluster: ClusterConfig) -> str | None:
    if api := connect_cluster(cluster, _LIMITS):
        with closing(api):
            api.get("/version")  # the first request compares the UID, or records it

    return expected_uid(cluster) or None

"""Finding out which revision a paused reconciler would apply. drkit has no access to Git, so the controllers fetch it.

- Flux fetches with objects of their own, such as a GitRepository, which a pause does not stop. drkit requests a fetch
  as ``flux reconcile source`` does, because a restored status shows what was fetched before the backup.
- Argo CD does nothing for a paused Application. drkit creates a *probe*: an Application with the same repositories that
  selects no file and is never synced. It has no objects and no hooks, so deleting it deletes nothing else.
"""

from __future__ import annotations

import hashlib
import logging
import uuid
from collections.abc import Iterable
from contextlib import ExitStack
from typing import Final

from drkit.cluster.gitops.pauses import REFRESH_ANNOTATION
from drkit.cluster.gitops.reconcilers import (
    APPLICATION,
    APPLICATION_SET,
    ObjectKey,
    Reconciler,
    list_preferred_version,
    object_path,
)
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, patch_if_exists
from drkit.common.errors import KubeRefused
from drkit.common.waiting import poll

_log = logging.getLogger(__name__)

_FETCH_SECONDS: Final = 300.0
"""How long the controllers may take to start and to fetch."""
_POLL_SECONDS: Final = 3.0

_REQUESTED_AT: Final = "reconcile.fluxcd.io/requestedAt"
_SOURCE_GROUP: Final = "source.toolkit.fluxcd.io"
_SOURCE_PLURALS: Final = {
    "Bucket": "buckets",
    "GitRepository": "gitrepositories",
    "HelmChart": "helmcharts",
    "HelmRepository": "helmrepositories",
    "OCIRepository": "ocirepositories",
}


def fetch_revisions(api: KubeApi, reconcilers: Iterable[Reconciler]) -> dict[ObjectKey, str]:
    """Return the revision that each reconciler would apply now. It is empty if it was not fetched in time."""
    fetching = [reconciler for reconciler in reconcilers if reconciler.kind is not APPLICATION_SET]

    with ExitStack() as cleanup:
        fetcher = _Fetcher(api, fetching, cleanup)
        poll(fetcher.advance, seconds=_FETCH_SECONDS, interval=_POLL_SECONDS)
        return fetcher.revisions


class _Fetcher:
    def __init__(self, api: KubeApi, reconcilers: list[Reconciler], cleanup: ExitStack) -> None:
        self.revisions = {reconciler.key: "" for reconciler in reconcilers}
        self._api = api
        self._pending = reconcilers
        self._cleanup = cleanup
        self._token = str(uuid.uuid4())
        self._requested_paths: set[str] = set()

    def advance(self) -> bool:
        """Send the requests that are due, collect the answers, and return whether all have arrived."""
        flux_sources = {
            ObjectKey.of(source): source
            for plural in _SOURCE_PLURALS.values()
            for source in list_preferred_version(self._api, _SOURCE_GROUP, plural)
        }

        for reconciler in self._pending:
            try:
                if reconciler.kind is APPLICATION:
                    self.revisions[reconciler.key] = self._ask_argo(reconciler)
                else:
                    self.revisions[reconciler.key] = self._ask_flux(reconciler, flux_sources)
            except KubeRefused as error:
                _log.info("cannot have the source of %s fetched: %s", reconciler.key, error.message)

        self._pending = [reconciler for reconciler in self._pending if not self.revisions[reconciler.key]]
        return not self._pending

    def _ask_flux(self, reconciler: Reconciler, sources: dict[ObjectKey, Object]) -> str:
        source = sources.get(_source_key(reconciler.document))
        if source is None:
            return ""

        # A HelmChart is built from what its repository has fetched. A HelmRepository of type oci fetches nothing.
        repository = sources.get(_source_key(source))
        if repository and fields.text(repository, "spec", "type") != "oci" and not self._fetch_source(repository):
            return ""

        return self._fetch_source(source)

    def _fetch_source(self, source: Object) -> str:
        """Request a fetch once, and return its revision if it has succeeded. Flux repeats one that has failed."""
        path = object_path(source, _SOURCE_PLURALS[source["kind"]])
        if path not in self._requested_paths:
            self._api.patch(path, {"metadata": {"annotations": {_REQUESTED_AT: self._token}}})
            self._cleanup.callback(
                patch_if_exists, self._api, path, {"metadata": {"annotations": {_REQUESTED_AT: None}}}
            )
            self._requested_paths.add(path)

        is_handled = fields.text(source, "status", "lastHandledReconcileAt") == self._token
        if is_handled and fields.has_condition(source, "Ready"):
            return fields.text(source, "status", "artifact", "revision")
        return ""

    def _ask_argo(self, application: Reconciler) -> str:
        probe = _build_probe(application)
        path = object_path(probe, APPLICATION.plural)
        if path not in self._requested_paths:
            self._api.apply(path, probe, dry_run=False)
            self._cleanup.callback(self._api.delete, path)
            self._requested_paths.add(path)

        # Argo CD removes the annotation with the patch that writes its answer.
        live = get_if_exists(self._api, path) or {}
        if fields.text(live, "metadata", "annotations", REFRESH_ANNOTATION):
            return ""

        revision = Reconciler(kind=APPLICATION, document=live, inventory=None).revision
        if not revision:  # Argo CD would try again only after minutes
            self._api.apply(path, probe, dry_run=False)
        return revision


def _source_key(obj: Object) -> ObjectKey:
    """Return the source of a Kustomization, a HelmRelease or a HelmChart."""
    reference = fields.mapping(obj, "spec", "sourceRef") or fields.mapping(obj, "spec", "chartRef")
    if reference:
        namespace = fields.text(reference, "namespace") or fields.namespace(obj)
        return ObjectKey(_SOURCE_GROUP, fields.text(reference, "kind"), namespace, fields.text(reference, "name"))

    namespace, _, name = fields.text(obj, "status", "helmChart").partition("/")
    return ObjectKey(_SOURCE_GROUP, "HelmChart", namespace, name)


def _build_probe(application: Reconciler) -> Object:
    # The name is the same in each attempt, so the next one removes a probe that a kill has left.
    digest = hashlib.sha256(application.key.name.encode()).hexdigest()
    name = f"drkit-probe-{digest[:16]}"

    sources = []
    for source in application.argo_sources:
        repository = {key: source[key] for key in ("repoURL", "targetRevision", "chart") if fields.text(source, key)}
        path = {} if "chart" in repository else {"path": "."}
        sources.append({**repository, **path, "directory": {"exclude": "*"}})

    spec = fields.mapping(application.document, "spec")
    return {
        "apiVersion": application.document["apiVersion"],
        "kind": APPLICATION.kind,
        "metadata": {
            "namespace": application.key.namespace,
            "name": name,
            "annotations": {REFRESH_ANNOTATION: "normal"},
        },
        "spec": {"project": spec.get("project"), "destination": spec.get("destination"), "sources": sources},
    }

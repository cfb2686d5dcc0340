"""Helpers for CronJob tests: sample configurations and a minimal kustomize implementation."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import yaml
from drkit.common.config.job_repositories import job_repositories
from drkit.service.cronjobs.kustomize import KustomizeTree

from drkit.cluster.kube import access_review
from drkit.cluster.kube.access_review import ApiPermission
from drkit.common.config.model import Config
from tests.support import ROOT

COMMITTED = ROOT / "cronjobs"
OVERLAYS = ("lab", "reference")
ALL_JOBS = {
    "databases": [{"cnpg": "postgres/main-db"}, {"name": "billing", "dsn": {"env": "BILLING_DSN"}}],
    "schedule": {"drills": {"cron": "0 1 * * 6"}},
}
"""Settings that enable every kind of job."""


def config_document(**extra: Any) -> dict[str, Any]:
    """Return a small ``drkit.yaml`` document with both vaults."""
    vault = {"passphrase": {"file": "/root/keys/passphrase"}, "ssh": {"key": "/root/.ssh/box"}}
    other = {"passphrase": {"file": "/root/keys/other"}, "ssh": {"key": "/root/.ssh/other"}}
    vaults = {
        "cluster": {"url": "ssh://u1@box.example:23/./c", "schedule": "0 3 * * *", **vault},
        "databases": {"url": "ssh://u1@box.example:23/./d", "schedule": "0 */6 * * *", **other},
    }
    return {"vaults": vaults, "databases": [{"cnpg": "postgres/main-db"}], **extra}


def config(**extra: Any) -> Config:
    """Return the parsed configuration, including the repositories of the pods."""
    parsed = Config.model_validate(config_document(**extra))
    return parsed.with_derived_vaults(job_repositories(parsed))


def documents(text: str) -> list[dict[str, Any]]:
    return [document for document in yaml.load_all(text, yaml.CSafeLoader) if document]


def objects(tree: KustomizeTree | Mapping[str, str]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the directory and the patched object for every object of the overlays."""
    files = tree.files if isinstance(tree, KustomizeTree) else tree
    for path, text in sorted(files.items()):
        if not path.startswith("overlays/") or not path.endswith("kustomization.yaml"):
            continue
        directory = path.removesuffix("kustomization.yaml")
        [kustomization] = documents(text)
        patches = [
            obj for name in kustomization.get("patches", ()) for obj in documents(files[directory + name["path"]])
        ]
        for resource in kustomization["resources"]:
            if resource.endswith(".yaml"):
                found = documents(files[directory + resource])
            elif resource.startswith("../"):
                base = f"base/{resource.rpartition('/')[2]}/"
                file_names = documents(files[f"{base}kustomization.yaml"])[0]["resources"]
                found = [obj for name in file_names for obj in documents(files[base + name])]
            else:
                continue
            for obj in found:
                matching = [patch for patch in patches if _patch_matches(patch, obj)]
                if any(patch.get("$patch") == "delete" for patch in matching):
                    continue
                for patch in matching:
                    _merge(obj, patch)
                obj["metadata"].setdefault("namespace", kustomization.get("namespace", ""))
                yield directory, obj


def of_kind(tree: KustomizeTree | Mapping[str, str], kind: str) -> dict[str, dict[str, Any]]:
    """Return the objects of one kind by name."""
    return {obj["metadata"]["name"]: obj for _, obj in objects(tree) if obj["kind"] == kind}


def granted_permissions(tree: KustomizeTree, name: str) -> tuple[ApiPermission, ...]:
    """Return the permissions that the roles of a job grant."""
    found = [obj for _, obj in objects(tree) if obj["metadata"]["name"] == name]
    for obj in found:
        if obj["kind"] == "ClusterRole":
            del obj["metadata"]["namespace"]  # kustomize gives it none
    return access_review.role_permissions(found)


def cronjob_pod_spec(cron_job: dict[str, Any]) -> dict[str, Any]:
    found: dict[str, Any] = cron_job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    return found


def _patch_matches(patch: Mapping[str, Any], obj: Mapping[str, Any]) -> bool:
    return bool((patch["kind"], patch["metadata"]["name"]) == (obj["kind"], obj["metadata"]["name"]))


def _merge(into: dict[str, Any], patch: Mapping[str, Any]) -> None:
    """Apply the subset of strategic merge that the rendered patches need: lists merge by name."""
    for key, value in patch.items():
        current = into.get(key)
        if value is None:
            into.pop(key, None)
        elif isinstance(value, dict) and isinstance(current, dict):
            _merge(current, value)
        elif key in {"containers", "env", "volumes"} and isinstance(current, list):
            for item in value:
                existing = next((candidate for candidate in current if candidate["name"] == item["name"]), None)
                if existing is None:
                    current.insert(0, dict(item))
                else:
                    _merge(existing, item)
        else:
            into[key] = value

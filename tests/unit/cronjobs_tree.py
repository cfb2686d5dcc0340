"""The committed tree of CronJobs, its objects as kustomize would patch them, and configurations to render others."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml

from drkit.checks import rights
from drkit.config.model import Config
from drkit.cronjobs.jobs import repositories
from drkit.cronjobs.tree import Tree

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from drkit.checks.rights import Right

ROOT = Path(__file__).parents[2]
COMMITTED = ROOT / "cronjobs"
OVERLAYS = ("lab", "reference")
EVERYTHING_KNOWN = {
    "databases": [{"cnpg": "postgres/main-db"}, {"name": "billing", "dsn": {"env": "BILLING_DSN"}}],
    "schedule": {"drills": {"cron": "0 1 * * 6"}},
}
"""For jobs of every kind."""


def written(**more: Any) -> dict[str, Any]:
    """A small ``drkit.yaml`` with both vaults."""
    vault = {"passphrase": {"file": "/root/keys/passphrase"}, "ssh": {"key": "/root/.ssh/box"}}
    other = {"passphrase": {"file": "/root/keys/other"}, "ssh": {"key": "/root/.ssh/other"}}
    vaults = {
        "cluster": {"url": "ssh://u1@box.example:23/./c", "schedule": "0 3 * * *", **vault},
        "databases": {"url": "ssh://u1@box.example:23/./d", "schedule": "0 */6 * * *", **other},
    }
    return {"vaults": vaults, "databases": [{"cnpg": "postgres/main-db"}], **more}


def config(**more: Any) -> Config:
    """The same, as it is read where there are pods."""
    made = Config.model_validate(written(**more))
    return made.with_shares(repositories(made))


def documents(text: str) -> list[dict[str, Any]]:
    """The documents of a file."""
    return [each for each in yaml.safe_load_all(text) if each]


def objects(tree: Tree | Mapping[str, str]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Every object of a tree's overlay with the place that it is in, base and patches put together."""
    files = tree.files if isinstance(tree, Tree) else tree
    for path, text in sorted(files.items()):
        if not path.startswith("overlays/") or not path.endswith("kustomization.yaml"):
            continue
        place = path.removesuffix("kustomization.yaml")
        [kustomization] = documents(text)
        patches = [each for name in kustomization.get("patches", ()) for each in documents(files[place + name["path"]])]
        for resource in kustomization["resources"]:
            if resource.endswith(".yaml"):
                found = documents(files[place + resource])
            elif resource.startswith("../"):
                base = f"base/{resource.rpartition('/')[2]}/"
                named = documents(files[f"{base}kustomization.yaml"])[0]["resources"]
                found = [each for name in named for each in documents(files[base + name])]
            else:
                continue
            for each in found:
                own = [patch for patch in patches if _is_for(patch, each)]
                if any(patch.get("$patch") == "delete" for patch in own):
                    continue
                for patch in own:
                    _merge(each, patch)
                each["metadata"].setdefault("namespace", kustomization.get("namespace", ""))
                yield place, each


def of_kind(tree: Tree | Mapping[str, str], kind: str) -> dict[str, dict[str, Any]]:
    """The objects of a kind by their names."""
    return {each["metadata"]["name"]: each for _, each in objects(tree) if each["kind"] == kind}


def granted(tree: Tree, name: str) -> tuple[Right, ...]:
    """What the roles of a job's name give."""
    found = [each for _, each in objects(tree) if each["metadata"]["name"] == name]
    for each in found:
        if each["kind"] == "ClusterRole":
            del each["metadata"]["namespace"]  # kustomize gives it none
    return rights.rights(found)


def pod_of(cron_job: dict[str, Any]) -> dict[str, Any]:
    """The pod's spec in a CronJob."""
    found: dict[str, Any] = cron_job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    return found


def _is_for(patch: Mapping[str, Any], each: Mapping[str, Any]) -> bool:
    return bool((patch["kind"], patch["metadata"]["name"]) == (each["kind"], each["metadata"]["name"]))


def _merge(into: dict[str, Any], patch: Mapping[str, Any]) -> None:
    """A strategic merge, as far as the rendered patches need it: what is named is merged by its name."""
    for key, value in patch.items():
        there = into.get(key)
        if value is None:
            into.pop(key, None)
        elif isinstance(value, dict) and isinstance(there, dict):
            _merge(there, value)
        elif key in {"containers", "env", "volumes"} and isinstance(there, list):
            for each in value:
                known = next((one for one in there if one["name"] == each["name"]), None)
                if known is None:
                    there.insert(0, dict(each))
                else:
                    _merge(known, each)
        else:
            into[key] = value

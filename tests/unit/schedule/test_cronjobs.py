"""Tests for the schedules and pod specifications of rendered CronJobs."""

from __future__ import annotations

import kubernetes_validate  # type: ignore[import-untyped]  # it has annotations, and no py.typed
import pytest
import yaml
from drkit.service.cronjobs.cronjob_objects import USER
from drkit.service.cronjobs.cronjob_plan import COMPONENTS, first_skipped_time
from drkit.service.cronjobs.kustomize import render_tree

from drkit.common.config.loader import load_config
from drkit.service.schedule.jobs import CronSchedule
from tests.support.builders import NOON
from tests.support.schedule.cronjobs_tree import (
    ALL_JOBS,
    COMMITTED,
    OVERLAYS,
    config,
    cronjob_pod_spec,
    objects,
    of_kind,
)

KUBERNETES = "1.34"


def _committed(overlay: str) -> dict[str, str]:
    files = [*(COMMITTED / "base").rglob("*"), *(COMMITTED / "overlays" / overlay).rglob("*")]
    return {str(file.relative_to(COMMITTED)): file.read_text(encoding="utf-8") for file in files if file.is_file()}


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_committed_tree_matches_the_rendered_one(overlay: str) -> None:
    rendered = render_tree(load_config(COMMITTED / f"{overlay}.drkit.yaml"), overlay)
    assert _committed(overlay) == dict(rendered.files)


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_objects_match_the_kubernetes_schemas(overlay: str) -> None:
    found = [obj for _, obj in objects(_committed(overlay))]
    assert {"CronJob", "NetworkPolicy", "PersistentVolumeClaim", "Role", "ClusterRole"} <= {
        obj["kind"] for obj in found
    }
    for obj in found:
        if not obj["metadata"]["namespace"]:
            del obj["metadata"]["namespace"]
        kubernetes_validate.validate(obj, KUBERNETES, strict=True)


def test_reference_cluster_has_backup_prune_and_verify_jobs() -> None:
    jobs = {obj["metadata"]["name"]: obj for _, obj in objects(_committed("reference")) if obj["kind"] == "CronJob"}
    assert {
        (name, job["metadata"]["namespace"], job["spec"]["schedule"], job["spec"]["timeZone"])
        for name, job in jobs.items()
    } == {
        ("drkit-databases", "drkit", "0 */6 * * *", "UTC"),
        ("drkit-everything", "drkit", "0 3 * * *", "UTC"),
        ("drkit-prune", "drkit", "30 4 * * *", "UTC"),
        ("drkit-verify", "drkit", "0 5 * * 1-6", "UTC"),
        ("drkit-verify-deep", "drkit", "0 5 * * 0", "UTC"),
    }
    for job in jobs.values():
        assert job["spec"]["concurrencyPolicy"] == "Forbid"
        assert job["spec"]["startingDeadlineSeconds"] > 0
        assert job["spec"]["suspend"] is False
    pod = cronjob_pod_spec(jobs["drkit-everything"])
    assert pod["nodeSelector"] == {"node-role.kubernetes.io/control-plane": "true"}
    assert {"NoSchedule"} <= {toleration["effect"] for toleration in pod["tolerations"]}
    assert "nodeSelector" not in cronjob_pod_spec(jobs["drkit-databases"])


def test_pods_meet_the_restricted_pod_security_standard() -> None:
    jobs = of_kind(render_tree(config(**ALL_JOBS), "x"), "CronJob")
    assert set(jobs) == {f"drkit-{component}" for component in COMPONENTS}
    for job in jobs.values():
        pod = cronjob_pod_spec(job)
        assert pod["securityContext"]["runAsNonRoot"] is True
        assert pod["securityContext"]["runAsUser"] == USER
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert pod["restartPolicy"] == "Never"
        assert not {"hostNetwork", "hostPID", "hostIPC"} & set(pod)
        kinds = [next(iter(set(volume) - {"name"})) for volume in pod["volumes"]]
        assert set(kinds) == {"configMap", "secret", "persistentVolumeClaim", "emptyDir"}
        [container] = pod["containers"]
        assert container["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
        assert container["resources"]["limits"]["memory"]
        assert {variable["value"] for variable in container["env"] if variable["name"] == "TMPDIR"} == {"/tmp"}


def test_dead_node_does_not_block_later_jobs() -> None:
    """Only drills get a grace period, since it means waiting for the kubelet."""
    jobs = of_kind(render_tree(config(**ALL_JOBS), "x"), "CronJob")
    drills = jobs.pop("drkit-drills")
    assert cronjob_pod_spec(drills)["terminationGracePeriodSeconds"] > 0
    assert drills["spec"]["jobTemplate"]["spec"]["backoffLimit"] == 0
    for name, cronjob in jobs.items():
        job, pod = cronjob["spec"]["jobTemplate"]["spec"], cronjob_pod_spec(cronjob)
        assert pod["terminationGracePeriodSeconds"] == 0
        tolerated = {
            entry["key"]: entry["tolerationSeconds"] for entry in pod["tolerations"] if "tolerationSeconds" in entry
        }
        assert tolerated == {"node.kubernetes.io/not-ready": 30, "node.kubernetes.io/unreachable": 30}
        assert ("podFailurePolicy" in job) is (name in {"drkit-prune", "drkit-verify", "drkit-verify-deep"})


def test_stateless_backup_has_no_volume_claim() -> None:
    """A claim would bind the pod to a node. Jobs that compare with earlier runs keep theirs."""
    tree = render_tree(config(**ALL_JOBS, cronjobs={"stateless": True, "storage": "3Gi"}), "x")
    backups = {"drkit-databases", "drkit-external-databases", "drkit-everything"}
    jobs, claims = of_kind(tree, "CronJob"), of_kind(tree, "PersistentVolumeClaim")
    assert set(claims) == set(jobs) - backups
    for name, cronjob in jobs.items():
        [state] = [volume for volume in cronjob_pod_spec(cronjob)["volumes"] if volume["name"] == "state"]
        ephemeral = {"name": "state", "emptyDir": {"sizeLimit": "3Gi"}}
        assert state == (
            ephemeral if name in backups else {"name": "state", "persistentVolumeClaim": {"claimName": name}}
        )


def test_times_limits_and_time_zone_follow_the_schedule() -> None:
    schedule = {
        "time_zone": "Europe/Berlin",
        "limit": "2h",
        "prune": None,
        "verify": "5 6 * * *",
        "verify_deep": {"cron": "0 5 * * 0", "limit": "24h"},
    }
    rendered = render_tree(config(schedule=schedule), "x")
    found = of_kind(rendered, "CronJob")
    # The deadline is three hours of waiting for the vault plus the job's time limit.
    assert {
        name: (cronjob["spec"]["schedule"], cronjob["spec"]["jobTemplate"]["spec"]["activeDeadlineSeconds"] // 3600)
        for name, cronjob in found.items()
    } == {
        "drkit-databases": ("0 */6 * * *", 3 + 2),
        "drkit-everything": ("0 3 * * *", 3 + 2),
        "drkit-verify": ("5 6 * * *", 3 + 2),
        "drkit-verify-deep": ("0 5 * * 0", 3 + 24),
    }
    assert {cronjob["spec"]["timeZone"] for cronjob in found.values()} == {"Europe/Berlin"}
    for name, cronjob in found.items():
        arguments = cronjob_pod_spec(cronjob)["containers"][0]["args"]
        assert arguments[:2] == ["schedule", "once"]
        assert arguments[3:5] == ["--retry-for", "10800"]
        text = next(text for path, text in rendered.files.items() if f"/{name[6:]}-" in path and "/drkit.yaml" in path)
        assert yaml.safe_load(text)["schedule"]["time_zone"] == "Europe/Berlin"


@pytest.mark.parametrize(
    ("cron", "zone", "at"),
    [
        ("30 2 * * *", "Europe/Berlin", "2026-03-29 02:30"),
        ("0 3 * * *", "Europe/Berlin", ""),
        ("30 2 * * 1", "Europe/Berlin", ""),
        ("30 2 * * *", "UTC", ""),
        ("30 * * * *", "Europe/Berlin", ""),
        ("15 0 * * *", "Africa/Cairo", "2026-04-24 00:15"),
    ],
)
def test_run_skipped_by_daylight_saving_time_is_predicted(cron: str, zone: str, at: str) -> None:
    assert first_skipped_time(CronSchedule(cron, zone), NOON) == at


@pytest.mark.parametrize(
    ("image", "expected"),
    [
        ("drkit", {"newName": "drkit", "newTag": "latest"}),
        ("host:5000/a/drkit", {"newName": "host:5000/a/drkit", "newTag": "latest"}),
        ("host:5000/a/drkit:1.2", {"newName": "host:5000/a/drkit", "newTag": "1.2"}),
        ("a/drkit:1.2@sha256:0f", {"newName": "a/drkit", "digest": "sha256:0f"}),
    ],
)
def test_image_reference_is_split_for_kustomize(image: str, expected: dict[str, str]) -> None:
    rendered = render_tree(config(cronjobs={"image": image}), "x")
    found = yaml.safe_load(rendered.files["overlays/x/databases-postgres/kustomization.yaml"])
    assert found["images"] == [{"name": "drkit", **expected}]

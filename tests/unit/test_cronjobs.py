"""The CronJobs that are rendered: the tree, what runs when, and what a pod has of its node."""

from __future__ import annotations

import kubernetes_validate  # type: ignore[import-untyped]  # it has annotations, and no py.typed
import pytest
import yaml

from drkit.config.load import load
from drkit.cronjobs.gaps import skipped
from drkit.cronjobs.jobs import COMPONENTS
from drkit.cronjobs.pods import USER
from drkit.cronjobs.tree import render
from drkit.schedule.timing import Times
from tests.unit.builders import NOON
from tests.unit.cronjobs_tree import (
    COMMITTED,
    EVERYTHING_KNOWN,
    OVERLAYS,
    config,
    objects,
    of_kind,
    pod_of,
)

KUBERNETES = "1.34"


def _committed(overlay: str) -> dict[str, str]:
    files = [*(COMMITTED / "base").rglob("*"), *(COMMITTED / "overlays" / overlay).rglob("*")]
    return {str(file.relative_to(COMMITTED)): file.read_text(encoding="utf-8") for file in files if file.is_file()}


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_the_tree_in_git_is_what_is_rendered(overlay: str) -> None:
    """Base and overlay are, file by file, the output for the configuration that lies beside them."""
    rendered = render(load(COMMITTED / f"{overlay}.drkit.yaml"), overlay, {}, {})
    assert _committed(overlay) == dict(rendered.files)


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_kubernetes_knows_every_field(overlay: str) -> None:
    """Every object, patched, is valid by the schemas of the reference cluster's version, each field included."""
    found = [each for _, each in objects(_committed(overlay))]
    assert {"CronJob", "NetworkPolicy", "PersistentVolumeClaim", "Role", "ClusterRole"} <= {
        each["kind"] for each in found
    }
    for each in found:
        if not each["metadata"]["namespace"]:
            del each["metadata"]["namespace"]
        kubernetes_validate.validate(each, KUBERNETES, strict=True)


def test_the_reference_cluster_has_its_two_jobs() -> None:
    """Databases every six hours in their own namespace, everything at three on a server, and what backups need."""
    jobs = {each["metadata"]["name"]: each for _, each in objects(_committed("reference")) if each["kind"] == "CronJob"}
    assert {
        (name, each["metadata"]["namespace"], each["spec"]["schedule"], each["spec"]["timeZone"])
        for name, each in jobs.items()
    } == {
        ("drkit-databases", "drkit", "0 */6 * * *", "UTC"),
        ("drkit-everything", "drkit", "0 3 * * *", "UTC"),
        ("drkit-prune", "drkit", "30 4 * * *", "UTC"),
        ("drkit-verify", "drkit", "0 5 * * 1-6", "UTC"),
        ("drkit-verify-deep", "drkit", "0 5 * * 0", "UTC"),
    }
    for each in jobs.values():
        assert each["spec"]["concurrencyPolicy"] == "Forbid"
        assert each["spec"]["startingDeadlineSeconds"] > 0
        assert each["spec"]["suspend"] is False
    pod = pod_of(jobs["drkit-everything"])
    assert pod["nodeSelector"] == {"node-role.kubernetes.io/control-plane": "true"}
    assert {"NoSchedule"} <= {each["effect"] for each in pod["tolerations"]}
    assert "nodeSelector" not in pod_of(jobs["drkit-databases"])


def test_no_pod_has_more_of_its_node_than_it_needs() -> None:
    """The pods of all jobs keep to the restricted Pod Security Standard, and write to volumes of their own alone."""
    jobs = of_kind(render(config(**EVERYTHING_KNOWN), "x", {}, {}), "CronJob")
    assert set(jobs) == {f"drkit-{each}" for each in COMPONENTS}
    for job in jobs.values():
        pod = pod_of(job)
        assert pod["securityContext"]["runAsNonRoot"] is True
        assert pod["securityContext"]["runAsUser"] == USER
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert pod["restartPolicy"] == "Never"
        assert not {"hostNetwork", "hostPID", "hostIPC"} & set(pod)
        kinds = [next(iter(set(each) - {"name"})) for each in pod["volumes"]]
        assert set(kinds) == {"configMap", "secret", "persistentVolumeClaim", "emptyDir"}
        [container] = pod["containers"]
        assert container["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
        assert container["resources"]["limits"]["memory"]
        assert {each["value"] for each in container["env"] if each["name"] == "TMPDIR"} == {"/tmp"}


def test_a_dead_node_holds_up_no_later_job() -> None:
    """No pod waits for the word of a kubelet that is dead, and none of a backup for the Job's deadline; but drills."""
    jobs = of_kind(render(config(**EVERYTHING_KNOWN, cronjobs={"shares": 2}), "x", {}, {}), "CronJob")
    drills = jobs.pop("drkit-drills")
    assert pod_of(drills)["terminationGracePeriodSeconds"] > 0
    assert drills["spec"]["jobTemplate"]["spec"]["backoffLimit"] == 0
    for name, each in jobs.items():
        job, pod = each["spec"]["jobTemplate"]["spec"], pod_of(each)
        assert pod["terminationGracePeriodSeconds"] == 0
        borne = {one["key"]: one["tolerationSeconds"] for one in pod["tolerations"] if "tolerationSeconds" in one}
        assert borne == {"node.kubernetes.io/not-ready": 30, "node.kubernetes.io/unreachable": 30}
        assert ("podFailurePolicy" in job) is (name in {"drkit-prune", "drkit-verify", "drkit-verify-deep"})


def test_a_backup_that_roams_keeps_nothing_on_a_node() -> None:
    """Its state is the pod's own, where a claim would bind it to a node; what compares with earlier runs keeps one."""
    found = render(config(**EVERYTHING_KNOWN, cronjobs={"roam": True, "storage": "3Gi"}), "x", {}, {})
    backups = {"drkit-databases", "drkit-external-databases", "drkit-everything"}
    jobs, claims = of_kind(found, "CronJob"), of_kind(found, "PersistentVolumeClaim")
    assert set(claims) == set(jobs) - backups
    for name, each in jobs.items():
        [state] = [volume for volume in pod_of(each)["volumes"] if volume["name"] == "state"]
        own = {"name": "state", "emptyDir": {"sizeLimit": "3Gi"}}
        assert state == (own if name in backups else {"name": "state", "persistentVolumeClaim": {"claimName": name}})


def test_times_limits_and_the_time_zone_are_those_of_the_schedule() -> None:
    """What `drkit schedule` would do at which time on whose clock is what Kubernetes does, and null is never."""
    schedule = {
        "time_zone": "Europe/Berlin",
        "limit": "2h",
        "prune": None,
        "verify": "5 6 * * *",
        "verify_deep": {"cron": "0 5 * * 0", "limit": "24h"},
    }
    rendered = render(config(schedule=schedule), "x", {}, {})
    found = of_kind(rendered, "CronJob")
    # A pod waits for its vault for three hours, and has its whole time then.
    assert {
        name: (each["spec"]["schedule"], each["spec"]["jobTemplate"]["spec"]["activeDeadlineSeconds"] // 3600)
        for name, each in found.items()
    } == {
        "drkit-databases": ("0 */6 * * *", 3 + 2),
        "drkit-everything": ("0 3 * * *", 3 + 2),
        "drkit-verify": ("5 6 * * *", 3 + 2),
        "drkit-verify-deep": ("0 5 * * 0", 3 + 24),
    }
    assert {each["spec"]["timeZone"] for each in found.values()} == {"Europe/Berlin"}
    for name, each in found.items():
        arguments = pod_of(each)["containers"][0]["args"]
        assert arguments[:2] == ["schedule", "once"]
        assert arguments[3:5] == ["--patience", "10800"]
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
def test_a_night_without_a_backup_is_foreseen(cron: str, zone: str, at: str) -> None:
    """Kubernetes passes over a time that the clock skips in spring: who renders such a job is told."""
    assert skipped(Times(cron, zone), NOON) == at


def test_no_two_pods_take_each_other_s_lock_for_a_dead_one_s() -> None:
    """To Borg each pod is a host of its own, whose processes are all that it can see."""
    for job in of_kind(render(config(**EVERYTHING_KNOWN), "x", {}, {}), "CronJob").values():
        environment = pod_of(job)["containers"][0]["env"]
        [value] = [each["value"] for each in environment if each["name"] == "BORG_HOST_ID"]
        [pod] = [each["valueFrom"]["fieldRef"] for each in environment if each["name"] == "POD"]
        assert value.endswith("-$(POD)")
        assert pod == {"fieldPath": "metadata.name"}


@pytest.mark.parametrize(
    ("image", "expected"),
    [
        ("drkit", {"newName": "drkit", "newTag": "latest"}),
        ("host:5000/a/drkit", {"newName": "host:5000/a/drkit", "newTag": "latest"}),
        ("host:5000/a/drkit:1.2", {"newName": "host:5000/a/drkit", "newTag": "1.2"}),
        ("a/drkit:1.2@sha256:0f", {"newName": "a/drkit", "digest": "sha256:0f"}),
    ],
)
def test_an_image_is_named_as_kustomize_does(image: str, expected: dict[str, str]) -> None:
    """Registry, tag and digest are told apart, a port of the registry included."""
    rendered = render(config(cronjobs={"image": image}), "x", {}, {})
    found = yaml.safe_load(rendered.files["overlays/x/databases-postgres/kustomization.yaml"])
    assert found["images"] == [{"name": "drkit", **expected}]

"""Rules for data that could be lost although the backups work. ``drkit status`` judges the backups themselves."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from drkit.audit.rules.base import HIGH, MEDIUM, AuditFinding, AuditRule, Fix, pod_fix, runbook_path
from drkit.audit.snapshot import BACKUPS, AuditSnapshot
from drkit.cluster.image_names import full_image_name, image_registry, is_saved_image
from drkit.cluster.views.postgres import CLUSTER_LABEL
from drkit.cluster.views.workloads import ContainerView, WorkloadView
from drkit.common.values import Ref
from drkit.sources.commands.suggest_dump import suggest_dump

_STORAGE_RUNBOOK: Final = runbook_path("volumes")


def _check_unreplicated(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    on_one_disk = {volume.name for volume in snapshot.volumes if volume.local or volume.host_path}
    replicated = {database.ref for database in snapshot.postgres if database.instances > 1}
    for claim in snapshot.claims:
        owner = Ref(claim.namespace, claim.labels.get(CLUSTER_LABEL, ""))
        if claim.volume in on_one_disk and owner not in replicated:
            yield AuditFinding(
                subject=claim.subject,
                message="the data exists only on the disk of one node",
                fix=Fix(
                    "replicate it in the application, or move it to a provider volume (hcloud-volumes) and back that up"
                ),
                data="everything since the last backup; the volume is also unavailable while the node is down",
            )


def _check_not_dumped(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for workload in snapshot.active_workloads:
        if suggestion := suggest_dump(workload, snapshot.sources):
            yield AuditFinding(
                subject=workload.subject,
                message=suggestion.reason,
                fix=Fix("back it up with a dump", suggestion.settings, "drkit"),
                data="the entire database",
            )


def _check_own_registry(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    own_hosts = {
        *("localhost", "127.0.0.1"),
        *(address for node in snapshot.nodes for address in node.all_addresses),
        *(service.cluster_ip for service in snapshot.services),
        *(rule.host for ingress in snapshot.ingresses for rule in ingress.rules),
    }
    for workload in snapshot.active_workloads:
        for key, containers in (("initContainers", workload.init_containers), ("containers", workload.containers)):
            for container in containers:
                host = image_registry(container.image).partition(":")[0]
                if host in own_hosts or "svc" in host.split(".")[2:3]:
                    yield from _check_image_copy(snapshot, workload, key, container)


def _check_image_copy(
    snapshot: AuditSnapshot, workload: WorkloadView, key: str, container: ContainerView
) -> Iterator[AuditFinding]:
    if not is_saved_image(snapshot.images, container.image):
        reason = "images.skip excludes it"
        fix = Fix("push it to a registry elsewhere, or remove it from images.skip")
    elif full_image_name(container.image) not in snapshot.saved_images:
        reason = "the newest backup does not have it"
        fix = Fix("back the cluster up; a warning says why an image is not saved", commands=("drkit backup cluster",))
    elif container.image_pull_policy == "Always":
        reason = "with imagePullPolicy: Always the saved copy is not used"
        policy = {key: [{"name": container.name, "imagePullPolicy": "IfNotPresent"}]}
        fix = pod_fix(workload, "use the image on the node, and give each release a tag of its own", policy)
    else:
        return
    yield AuditFinding(
        subject=workload.subject,
        message=f"the only source of {container.image} is inside the cluster: {reason}",
        fix=fix,
        lasting=True,
    )


def _check_single_provider(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    if snapshot.hetzner_resources("servers") and set(snapshot.vault_locations) == {"hetzner"}:
        offsite = {"url": "ssh://<user>@<host>/./vault", "passphrase": {"env": "OFFSITE_PASSPHRASE"}}
        yield AuditFinding(
            subject="backups",
            message="the cluster and all its backups are at Hetzner: a locked account blocks access to both",
            fix=Fix(
                "add a vault at another provider, or at home",
                {"vaults": {"offsite": offsite}, "cluster": {"vaults": ["cluster", "offsite"]}},
                "drkit",
            ),
            data="everything, if the account is lost",
        )


RULES: Final = (
    AuditRule("volume-not-replicated", HIGH, "Data exists on only one node", _STORAGE_RUNBOOK, _check_unreplicated),
    AuditRule("database-without-dump", HIGH, "A database has no dump", _STORAGE_RUNBOOK, _check_not_dumped, (BACKUPS,)),
    AuditRule(
        "image-only-in-cluster",
        HIGH,
        "An image would be lost with the cluster",
        runbook_path("backups"),
        _check_own_registry,
        (BACKUPS,),
    ),
    AuditRule(
        "one-provider", MEDIUM, "All copies are at one provider", runbook_path("backups"), _check_single_provider
    ),
)

"""``drkit lab rehearse``: write data to a cluster, back it up, destroy it and restore it.

The rehearsal runs the same commands as a user would. An in-process stand-in for the Hetzner Cloud API creates the new
servers as containers.

The drill ``database-lost-to-the-minute`` is a variant that keeps writing until the disaster and accounts for each
write. It belongs here because it destroys the cluster, which no drill on a live cluster may do.
"""

from __future__ import annotations

import http.client
import json
import os
import secrets
import shutil
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from docker import DockerClient

from drkit.common import process, state
from drkit.common.errors import DrkitError, RestoreFailed
from drkit.common.progress import Reporter
from drkit.common.waiting import NotReady, poll, wait_for
from drkit.config.loader import edit_config
from drkit.sources.postgres.wal.archiver import BATCH_SECONDS
from drkit_lab import containers, lifecycle, packages, routing_config
from drkit_lab.generated_files import HCLOUD_TOKEN, TARGET, LabFiles, locate_lab_files
from drkit_lab.hetzner_api.container_backend import serve_lab_api
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.topology import ContainerRole, LabSpec, LabTopology
from drkit_lab.workload import artifacts
from drkit_lab.workload.artifacts import SITES
from drkit_lab.workload.deploy import prepare_images, workload_status

DOCUMENTS = 50
"""The number of documents that are written to each site and must survive the restore."""
_SETTLE_SECONDS = 120.0
_HTTP_TIMEOUT_SECONDS = 8.0
_RETRY_SECONDS = 0.5
_HTTP_PORT = 80
_REPORT_KEYS = (
    "summary",
    "rto_seconds",
    "point",
    "report",
    "critical_path",
    "notes",
    "warnings",
    "steps",
    "differing_objects",
    "compared",
)
"""The parts of the restore's report that the rehearsal's report repeats."""


RPO_SECONDS = 60.0
_WRITE_SECONDS = 0.2


def rehearse(
    engine: DockerClient, spec: LabSpec, mode: str, reporter: Reporter, *, keep: bool, under_load: bool = False
) -> dict[str, Any]:
    """Run a rehearsal and return its JSON report.

    Args:
        mode: the restore mode, ``etcd`` or ``manifests``.
        keep: whether to keep the lab afterwards. It is always kept after a failure.
        under_load: run the drill ``database-lost-to-the-minute``, whose result is under ``writes``.

    Raises:
        DrkitError: a command failed, documents are missing, or a site is unhealthy.
    """
    lab = lifecycle.up(engine, spec, reporter, workload=not _is_deployed(engine, spec.name))
    files = locate_lab_files(spec.name)
    sites = _site_clients(lab)
    with reporter.task("writing documents"):
        documents = {site.host: site.write_documents(DOCUMENTS) for site in sites}
    archive = artifacts.save_archive(sorted(prepare_images(engine, files, reporter)))
    token = files.secret(HCLOUD_TOKEN)
    declare_coredns_patch(files.config)
    if under_load:
        enable_archiving(files.config)
    with serve_lab_api(engine, spec.name, token, reporter, images=archive) as api:
        backup = _run_drkit(files, api, "backup", "--json")
        writes = load_until_disaster(files.config, sites[0].try_write) if under_load else []
        with reporter.task("destroying every node"):
            destroy_nodes(engine, lab, api)
        report = _run_drkit(files, api, "restore", "--to", TARGET, "--mode", mode, "--no-adopt", "--json")
        with reporter.task("comparing documents"):
            comparisons = {site.host: site.compare(documents[site.host]) for site in sites}
            recovered = {write.key for write in writes if sites[0].has_document(write.key)}
    document = {
        "lab": spec.name,
        "mode": mode,
        "verified": bool(report["verified"]) and all(result["equal"] for result in comparisons.values()),
        "backup_point": backup["point"]["id"],
        "sites": comparisons,
        **{key: report[key] for key in _REPORT_KEYS},
    }
    if not document["verified"]:
        raise RestoreFailed(
            f"the restored application failed verification: {json.dumps(comparisons)}",
            f"the lab was kept for inspection; restore report: {report['report']}",
        )
    if under_load:
        document["writes"] = account_for_writes(writes, recovered)
        keep = keep or not document["writes"]["rpo_met"]
    if not keep:
        lifecycle.down(engine, spec.name, reporter)
    return document


def declare_coredns_patch(config: Path) -> None:
    """Declare the workload's CoreDNS patch in ``drkit.yaml``, because k3s reverts it when the new cluster starts."""
    patch = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"namespace": "kube-system", "name": "coredns"},
        "take_over": True,
        **json.loads(artifacts.coredns_patch()),
    }
    state.write_durably(config, edit_config(config.read_text("utf-8"), {("patches",): [patch]}))


def _site_clients(lab: LabTopology) -> list[_SiteClient]:
    return [_SiteClient(site.host(lab.zone), lab.first(ContainerRole.DNS).address) for site in SITES]


def _is_deployed(engine: DockerClient, name: str) -> bool:
    """Return whether the workload is healthy and has its DNS records, which a deployment creates last."""
    lab = containers.find_lab(engine, name)
    if lab is None or not (workload_status(engine, lab) or {}).get("healthy"):
        return False
    return all(site.is_healthy() for site in _site_clients(lab))


def _run_drkit(files: LabFiles, api: HetznerStandIn, command: str, *arguments: str) -> dict[str, Any]:
    """Run a command with the lab's configuration and return its JSON output. Its stderr is passed through."""
    child = process.spawn(
        [*process.DRKIT_ARGV, command, *arguments, "--config", str(files.config)],
        env={**os.environ, "HCLOUD_ENDPOINT": api.endpoint},
        stdout=subprocess.PIPE,
        stderr=sys.stderr.fileno(),
    )
    try:
        stdout, _ = child.communicate()
    finally:
        process.untrack(child)
    process.check_interrupt()
    try:
        document: dict[str, Any] = json.loads(stdout)
    except ValueError:
        document = {}
    if child.returncode != 0:
        error = document.get("error") or {}
        raise RestoreFailed(
            f"drkit {command} exited with status {child.returncode}: {error.get('message') or 'see above'}",
            "\n".join(filter(None, (error.get("hint"), "the lab was kept for inspection; drkit lab down removes it"))),
        )
    return document


def destroy_nodes(engine: DockerClient, lab: LabTopology, api: HetznerStandIn) -> None:
    """Delete every node and its disks through the API."""
    import hcloud  # noqa: PLC0415 - the import takes 0.3 s

    client = hcloud.Client(api.token, api.endpoint, poll_interval=0.2)
    names = {node.member for node in lab.nodes}
    for deletion in [server.delete() for server in client.servers.get_all() if server.name in names]:
        deletion.wait_until_finished()
    remaining = [node.name for node in lab.nodes if containers.find_container(engine, node.name) is not None]
    if remaining:
        raise DrkitError(f"failed to delete lab nodes: {', '.join(remaining)}")


@dataclass(frozen=True)
class _SiteClient:
    """A client for one site that resolves ``host`` through the DNS server at ``dns``."""

    host: str
    dns: str

    def is_healthy(self) -> bool:
        return self._request("GET", "/health")[0] == http.client.OK

    def write_documents(self, count: int) -> dict[str, str]:
        """Write documents, and return them by their keys."""
        documents = {uuid.uuid4().hex: f"document {number} of {self.host}" for number in range(count)}
        for key, text in documents.items():
            status, body = self._request("POST", "/documents", text, {"Key": key})
            if status != http.client.CREATED:
                raise DrkitError(f"{self.host} rejected a document: {status} {body}")
        return documents

    def try_write(self, key: str) -> bool:
        """Write a document, and return whether the site acknowledged it."""
        return self._request("POST", "/documents", key, {"Key": key})[0] == http.client.CREATED

    def has_document(self, key: str) -> bool:
        """Return whether the site has a document from ``try_write``. Retry failed requests."""

        def attempt() -> bool:
            status, body = self._request("GET", f"/documents/{key}")
            if status == http.client.OK or "document not found" in body:
                return body.strip() == key
            raise NotReady(f"HTTP {status}")

        return wait_for(f"an answer from {self.host}", attempt, seconds=_SETTLE_SECONDS, interval=_RETRY_SECONDS)

    def compare(self, documents: Mapping[str, str]) -> dict[str, Any]:
        """Check the site's health and documents, retrying while pods start after the restore."""

        def read() -> dict[str, Any]:
            health = self._request("GET", "/health")[0]
            present = sum(
                self._request("GET", f"/documents/{key}")[1].strip() == text for key, text in documents.items()
            )
            result = {"health": health, "documents": len(documents), "present": present}
            intact = health == http.client.OK and present == len(documents)
            return {**result, "equal": intact}

        return poll(read, until=lambda result: result["equal"], seconds=_SETTLE_SECONDS, interval=_RETRY_SECONDS)

    def _request(
        self, method: str, path: str, body: str | None = None, headers: Mapping[str, str] | None = None
    ) -> tuple[int, str]:
        """Return the response's status and body, or 0 and the error message."""
        try:
            address = routing_config.resolve_ipv4(self.host, self.dns)
            connection = http.client.HTTPConnection(address, _HTTP_PORT, timeout=_HTTP_TIMEOUT_SECONDS)
            try:
                connection.request(method, path, body, {"Host": self.host, **(headers or {})})
                response = connection.getresponse()
                return response.status, response.read().decode(errors="replace")
            finally:
                connection.close()
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)


@dataclass(frozen=True)
class AttemptedWrite:
    """A write, and the monotonic time of its acknowledgment, if there was one."""

    key: str
    acknowledged: float | None


def enable_archiving(config: Path) -> None:
    """Add ``continuous: true`` to a lab's configuration, and install the replication clients on this host."""
    installed = packages.install_postgresql()
    clients = config.with_name("replication-clients")
    shutil.rmtree(clients, ignore_errors=True)
    clients.mkdir()
    for program in ("pg_receivewal", "pg_basebackup"):
        (clients / program).symlink_to(installed / program)
    databases = [{"cnpg": "postgres/main-db", "continuous": True}]
    text = edit_config(
        config.read_text("utf-8"), {("databases",): databases, ("postgresql", "bin_dirs"): [clients.name]}
    )
    state.write_durably(config, text)


def load_until_disaster(config: Path, write: Callable[[str], bool]) -> list[AttemptedWrite]:
    """Write while the WAL is archived, then kill the archiver at a random moment.

    The archiver has a state directory of its own, which is lost with it: only what reached the vault counts.
    """
    writes: list[AttemptedWrite] = []
    with state.workspace(config.parent) as home:
        env = {**process.clean_environment(), "XDG_STATE_HOME": str(home), "XDG_CACHE_HOME": str(home)}
        argv = [*process.DRKIT_ARGV, "schedule", "run", "--only-wal", "--config", str(config)]
        archiver = process.spawn(argv, env=env, stderr=sys.stderr.fileno())
        try:
            deadline = time.monotonic() + 2 * RPO_SECONDS + secrets.randbelow(int(BATCH_SECONDS))
            while time.monotonic() < deadline:
                key = secrets.token_hex(16)
                writes.append(AttemptedWrite(key, time.monotonic() if write(key) else None))
                process.pause(_WRITE_SECONDS)
        finally:
            archiver.kill()
            process.stop(archiver)
    return writes


def account_for_writes(writes: Sequence[AttemptedWrite], recovered: Collection[str]) -> dict[str, Any]:
    """Count recovered and lost writes. The RPO is met if only writes of the last minute are lost."""
    times = {write.key: write.acknowledged for write in writes if write.acknowledged is not None}
    if not times or max(times.values()) - min(times.values()) <= RPO_SECONDS:
        raise DrkitError("the drill is invalid: writes were acknowledged for less than a minute")
    newest = max((at for key, at in times.items() if key in recovered), default=min(times.values()))
    lost = [at for key, at in times.items() if key not in recovered]
    gaps = sum(at < newest for at in lost)
    seconds = max(times.values()) - newest
    return {
        "acknowledged": len(times),
        "recovered": len(times) - len(lost),
        "lost_at_the_end": len(lost) - gaps,
        "lost_before_the_end": gaps,
        "unacknowledged": len(writes) - len(times),
        "rpo_seconds": round(seconds, 1),
        "rpo_met": not gaps and seconds <= RPO_SECONDS,
    }

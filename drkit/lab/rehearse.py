"""``drkit lab rehearse``: write data to a cluster, back it up, destroy it and restore it.

The rehearsal runs the same commands as a user would. An in-process stand-in for the Hetzner Cloud API creates the new
servers as containers.
"""

from __future__ import annotations

import http.client
import json
import os
import subprocess
import sys
import time
import uuid
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.common import process
from drkit.common.errors import DrkitError, RestoreFailed
from drkit.lab import containers, dnsmasq, lifecycle, lost_database
from drkit.lab.hetzner_api.container_backend import serve_lab_api
from drkit.lab.local_files import HCLOUD_TOKEN, TARGET, locate_lab_files
from drkit.lab.topology import ContainerRole
from drkit.lab.workload import pod_images
from drkit.lab.workload.deploy import prepare_images
from drkit.lab.workload.templates import SITES

if TYPE_CHECKING:
    from collections.abc import Mapping

    from docker import DockerClient

    from drkit.common.progress import Reporter
    from drkit.lab.hetzner_api.http_server import HetznerStandIn
    from drkit.lab.local_files import LabFiles
    from drkit.lab.topology import LabSpec, LabTopology


DOCUMENTS = 50
"""The number of documents that are written to each site and must survive the restore."""
_SETTLE_SECONDS = 120.0
_HTTP_TIMEOUT_SECONDS = 8.0
_RETRY_SECONDS = 0.5
_HTTP_PORT = 80


def rehearse(
    engine: DockerClient, spec: LabSpec, mode: str, reporter: Reporter, *, keep: bool, under_load: bool = False
) -> dict[str, Any]:
    """Run a rehearsal and return its JSON report.

    Args:
        mode: the restore mode, ``etcd`` or ``manifests``.
        keep: whether to keep the lab afterwards. It is always kept after a failure.
        under_load: run the drill of ``drkit.lab.lost_database``, whose result is under ``writes``.

    Raises:
        DrkitError: a command failed, documents are missing, or a site is unhealthy.
    """
    lab = lifecycle.up(engine, spec, reporter, workload=True)
    files = locate_lab_files(spec.name)
    sites = [_SiteClient(site.host(lab.zone), lab.first(ContainerRole.DNS).address) for site in SITES]
    with reporter.task("writing documents"):
        documents = {site.host: site.write_documents(DOCUMENTS) for site in sites}
    archive = pod_images.save_archive(sorted(prepare_images(engine, files, reporter)))
    token = files.secret(HCLOUD_TOKEN)
    if under_load:
        lost_database.enable_archiving(files.config)
    with serve_lab_api(engine, spec.name, token, reporter, images=archive) as api:
        commands = _Commands(files, api)
        backup = commands.run("backup", "--json")
        writes = lost_database.load_until_disaster(files.config, sites[0].try_write) if under_load else []
        with reporter.task("destroying every node"):
            _destroy_nodes(engine, lab, api)
        report = commands.run("restore", "--to", TARGET, "--mode", mode, "--json")
        with reporter.task("comparing documents"):
            comparisons = {site.host: site.compare(documents[site.host]) for site in sites}
            recovered = {write.key for write in writes if sites[0].has(write.key)}
    document = {
        "lab": spec.name,
        "mode": mode,
        "proofs_equal": bool(report["proofs_equal"]) and all(result["equal"] for result in comparisons.values()),
        "rto_seconds": report["rto_seconds"],
        "point": report["point"],
        "sealed": backup["point"]["id"],
        "report": report["report"],
        "sites": comparisons,
        "critical_path": report["critical_path"],
        "notes": report["notes"],
        "warnings": report["warnings"],
        "steps": report["steps"],
    }
    if not document["proofs_equal"]:
        raise RestoreFailed(
            f"the restored application failed verification: {json.dumps(comparisons)}",
            f"the lab was kept for inspection; restore report: {report['report']}",
        )
    if under_load:
        document["writes"] = lost_database.account_for_writes(writes, recovered)
        keep = keep or not document["writes"]["kept"]
    if not keep:
        lifecycle.down(engine, spec.name, reporter)
    return document


@dataclass(frozen=True)
class _Commands:
    """A runner for drkit commands with the lab's configuration."""

    files: LabFiles
    api: HetznerStandIn

    def run(self, *arguments: str) -> dict[str, Any]:
        """Run a command and return its JSON output. Its stderr is passed through."""
        child = process.spawn(
            [*process.DRKIT_ARGV, *arguments, "--config", str(self.files.config)],
            env={**os.environ, "HCLOUD_ENDPOINT": self.api.endpoint},
            stdout=subprocess.PIPE,
            stderr=sys.stderr.fileno(),
        )
        try:
            out, _ = child.communicate()
        finally:
            process.untrack(child)
        process.check_interrupt()
        try:
            document: dict[str, Any] = json.loads(out)
        except ValueError:
            document = {}
        if child.returncode != 0:
            error = document.get("error") or {}
            raise _command_error(arguments[0], child.returncode, error)
        return document


def _command_error(command: str, status: int, error: Mapping[str, Any]) -> DrkitError:
    return RestoreFailed(
        f"drkit {command} exited with status {status}: {error.get('message') or 'see above'}",
        "\n".join(filter(None, (error.get("hint"), "the lab was kept for inspection; drkit lab down removes it"))),
    )


def _destroy_nodes(engine: DockerClient, lab: LabTopology, api: HetznerStandIn) -> None:
    """Delete every node and its disks through the API."""
    import hcloud  # noqa: PLC0415 - the import takes 0.3 s

    client = hcloud.Client(api.token, api.endpoint, poll_interval=0.2)
    names = {node.member for node in lab.nodes}
    for server in client.servers.get_all():
        if server.name in names:
            server.delete().wait_until_finished()
    remaining = [node.name for node in lab.nodes if containers.get(engine, node.name) is not None]
    if remaining:
        raise DrkitError(f"failed to delete lab nodes: {', '.join(remaining)}")


@dataclass(frozen=True)
class _SiteClient:
    """A client for one site that resolves ``host`` through the DNS server at ``dns``."""

    host: str
    dns: str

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
        return bool(self._request("POST", "/documents", key, {"Key": key})[0] == http.client.CREATED)

    def has(self, key: str) -> bool:
        """Return whether the site has a document from ``try_write``. An error is no answer."""
        deadline = time.monotonic() + _SETTLE_SECONDS
        while time.monotonic() < deadline:
            status, body = self._request("GET", f"/documents/{key}")
            if status == http.client.OK or "document not found" in body:
                return bool(body.strip() == key)
            process.pause(_RETRY_SECONDS)
        raise DrkitError(f"{self.host} does not answer")

    def compare(self, documents: Mapping[str, str]) -> dict[str, Any]:
        """Check the site's health and documents, retrying while pods start after the restore."""
        deadline = time.monotonic() + _SETTLE_SECONDS
        while True:
            health = self._request("GET", "/health")[0]
            present = sum(
                self._request("GET", f"/documents/{key}")[1].strip() == text for key, text in documents.items()
            )
            result = {"health": health, "documents": len(documents), "there": present}
            intact = health == http.client.OK and present == len(documents)
            if intact or time.monotonic() > deadline:
                return {**result, "equal": intact}
            process.pause(_RETRY_SECONDS)

    def _request(
        self, method: str, path: str, body: str | None = None, headers: Mapping[str, str] | None = None
    ) -> Any:
        """Return the response's status and body, or 0 and the error message."""
        try:
            address = dnsmasq.resolve_ipv4(self.host, self.dns)
            connection = http.client.HTTPConnection(address, _HTTP_PORT, timeout=_HTTP_TIMEOUT_SECONDS)
            try:
                connection.request(method, path, body, {"Host": self.host, **(headers or {})})
                response = connection.getresponse()
                return response.status, response.read().decode(errors="replace")
            finally:
                connection.close()
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)

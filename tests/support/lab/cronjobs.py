"""Helpers that render drkit's CronJobs, apply them to the lab cluster and run them."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml
from drkit.service.cronjobs.kustomize import KustomizeTree, render_tree

from drkit.common.config.loader import load_config
from drkit.sources.kinds import database_kinds
from drkit.vault.points.signing import load_or_create_signer
from tests.support import ROOT
from tests.support.lab.lab_commands import kubectl
from tests.support.site import DRKIT
from tests.support.waiting import until

Lab = dict[str, Any]
NAMESPACE = "test-cronjobs"
IMAGE = "drkit:lab"
SUITE = "from-a-pod"
_TREE_DIRECTORY = "/var/lib/lab/test-cronjobs"
_FINAL_CONDITIONS = {"Complete", "Failed"}


def import_image(lab: Lab) -> None:
    """Build drkit's image from this checkout, and import it on every node."""
    subprocess.run([ROOT / "tools/image"], check=True)
    for node in lab["nodes"]:
        command = ["docker", "exec", "-i", node["container"], "k3s", "ctr", "images"]
        with subprocess.Popen(["docker", "save", IMAGE], stdout=subprocess.PIPE) as saved:
            subprocess.run([*command, "import", "-"], stdin=saved.stdout, check=True, timeout=1800)
        assert saved.returncode == 0


def render_lab_tree(
    lab: Lab,
    directory: Path,
    *,
    drills: Mapping[str, Any] | None = None,
    database_names: list[str] | None = None,
    **cronjobs: Any,
) -> KustomizeTree:
    """Render the kustomize tree for the lab's configuration.

    Args:
        directory: where the modified configuration is written.
        drills: the ``drills`` section, which adds a drill job. The lab's own section is dropped because a pod cannot
            power lab nodes on or off.
        database_names: the databases to back up; all by default.
        cronjobs: extra keys for the ``cronjobs`` section.
    """
    document = yaml.safe_load(Path(lab["config"]).read_text())
    cronjobs = {"namespace": NAMESPACE, "image": IMAGE, "storage": "64Mi", **cronjobs}
    cluster = {"cnpg": "postgres/main-db"} | ({} if database_names is None else {"databases": database_names})
    changed = {**document, "databases": [cluster], "cronjobs": cronjobs}
    changed.pop("drills", None)
    if drills is not None:
        changed |= {"schedule": {"drills": {"cron": "0 1 1 1 *", "suite": SUITE}}, "drills": dict(drills)}
    _make_paths_absolute(changed, Path(lab["config"]).parent)
    (directory / "drkit.yaml").write_text(json.dumps(changed))
    return render_tree(load_config(directory / "drkit.yaml"), "lab")


def _make_paths_absolute(document: Any, directory: Path) -> None:
    for key, value in document.items() if isinstance(document, dict) else enumerate(document):
        if isinstance(value, dict | list):
            _make_paths_absolute(value, directory)
        elif isinstance(value, str) and (directory / value).is_file():
            document[key] = str(directory / value)


def _server_container(lab: Lab) -> str:
    return str(next(node["container"] for node in lab["nodes"] if node["name"] == "server-1"))


def kustomize_tree(lab: Lab, tree: KustomizeTree, directory: Path) -> str:
    """Build the tree with the cluster's own kubectl and return the manifest."""
    for path, text in tree.files.items():
        file = directory / "tree" / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    subprocess.run(
        ["docker", "cp", f"{directory}/tree", f"{_server_container(lab)}:{_TREE_DIRECTORY}"], check=True, timeout=60
    )
    try:
        result = kubectl(lab, "kustomize", f"{_TREE_DIRECTORY}/overlays/lab")
    finally:
        subprocess.run(["docker", "exec", _server_container(lab), "rm", "-rf", _TREE_DIRECTORY], check=True, timeout=60)
    assert result.status == 0, result.err
    return result.out


def suspend_cronjobs(manifest: str) -> str:
    """Suspend every CronJob in the manifest, so that only the test starts Jobs."""
    objects = [obj for obj in yaml.safe_load_all(manifest) if obj]
    for obj in objects:
        if obj["kind"] == "CronJob":
            obj["spec"]["suspend"] = True
    return yaml.safe_dump_all(objects)


@contextmanager
def applied(lab: Lab, manifest: str) -> Iterator[None]:
    """Apply the manifest, and delete its objects on exit."""
    result = kubectl(lab, "apply", "--server-side", "-f", "-", stdin=manifest)
    try:
        assert result.status == 0, result.err
        yield
    finally:
        kubectl(lab, "delete", "--ignore-not-found", "--timeout=180s", "-f", "-", stdin=manifest)


def psql(lab: Lab, script: str) -> None:
    """Run a script on the primary in autocommit mode."""
    primary = kubectl(lab, "get", "cluster", "main-db", "-n", "postgres", "-o", "jsonpath={.status.currentPrimary}")
    argv = ["exec", "-i", "-n", "postgres", primary.out.strip(), "-c", "postgres", "--"]
    result = kubectl(lab, *argv, "psql", "-X", "-q", "-v", "ON_ERROR_STOP=1", "-d", "postgres", stdin=script)
    assert result.status == 0, result.err


def run_job(lab: Lab, job: str, namespace: str, seconds: float) -> None:
    """Let the CronJob controller start a Job at the next minute, and assert that the Job completes."""
    patch_cronjob(lab, job, namespace, schedule="* * * * *", suspend=False)
    until(lambda: find_job(lab, job, namespace), 150, 1)
    patch_cronjob(lab, job, namespace, suspend=True)
    name = find_job(lab, job, namespace)
    condition, logs = _wait_for_job(lab, name, namespace, seconds)
    assert condition == "Complete", logs


def run_job_manually(lab: Lab, job: str, namespace: str, seconds: float) -> tuple[str, str]:
    """Create a Job from a CronJob and return its final condition and last log lines."""
    name = f"{job}-by-hand"
    result = kubectl(lab, "create", "job", f"--from=cronjob/{job}", name, "-n", namespace)
    assert result.status == 0, result.err
    return _wait_for_job(lab, name, namespace, seconds)


def _wait_for_job(lab: Lab, name: str, namespace: str, seconds: float) -> tuple[str, str]:
    until(lambda: job_outcome(lab, name, namespace), seconds, 1)
    logs = kubectl(lab, "logs", "-n", namespace, "-l", f"batch.kubernetes.io/job-name={name}", "--tail=50")
    return job_outcome(lab, name, namespace), logs.out + logs.err


def patch_cronjob(lab: Lab, job: str, namespace: str, **spec: Any) -> None:
    patch = ["--type=merge", "-p", json.dumps({"spec": spec})]
    result = kubectl(lab, "patch", "cronjob", job, "-n", namespace, *patch)
    assert result.status == 0, result.err


def find_job(lab: Lab, cron_job: str, namespace: str) -> str:
    """Return the name of the Job that the controller created, or an empty string."""
    result = kubectl(lab, "get", "jobs", "-n", namespace, "-o", "json")
    for job in json.loads(result.out)["items"]:
        owners = job["metadata"].get("ownerReferences") or []
        if any((owner["kind"], owner["name"]) == ("CronJob", cron_job) for owner in owners):
            return str(job["metadata"]["name"])
    return ""


def job_outcome(lab: Lab, name: str, namespace: str) -> str:
    """Return ``Complete`` or ``Failed``, or an empty string while the Job runs."""
    result = kubectl(lab, "get", "job", name, "-n", namespace, "-o", "json")
    conditions = json.loads(result.out).get("status", {}).get("conditions", []) if result.status == 0 else []
    return next(
        (
            condition["type"]
            for condition in conditions
            if condition["status"] == "True" and condition["type"] in _FINAL_CONDITIONS
        ),
        "",
    )


def list_points(lab: Lab, *command: str) -> list[dict[str, Any]]:
    """Return the recovery points, after running the drkit ``command`` if one is given."""
    if command:
        run_drkit(lab, *command)
    listing: list[dict[str, Any]] = json.loads(run_drkit(lab, "points", "list", "--json"))["points"]
    return listing


def run_drkit(lab: Lab, *words: str, config: str = "") -> str:
    """Run a local drkit command that must succeed and return its output."""
    argv = [DRKIT, *words, "--config", config or lab["config"]]
    result = subprocess.run(argv, capture_output=True, text=True, timeout=600, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


def build_secrets(lab: Lab, tree: KustomizeTree) -> list[dict[str, Any]]:
    """Build the Secrets that the user has to provide, from the lab's files."""
    directory = Path(lab["config"]).parent
    files = {
        "passphrase": "passphrase",
        "known-hosts": "known_hosts",
        "ssh-key": "box-append-only",
        "prune-key": "box-full-access",
        "signing.key": "signing.key",
        "signing.key.pub": "signing.key.pub",
        "servers-ssh-key": "node-key",
        "servers-known-hosts": "known_hosts",
    }

    def content(key: str) -> str:
        if key == "databases-signing.key":
            return load_or_create_signer(load_config(Path(lab["config"])), may_create=False).delegate(database_kinds())
        name = files.get(key) or files[key.removeprefix("cluster-").removeprefix("databases-")]
        return (directory / name).read_text()

    return [
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": secret.name, "namespace": secret.namespace},
            "stringData": {key: content(key) for key in secret.keys},
        }
        for secret in tree.secrets
    ]

"""drkit's CronJobs as they are rendered, in the lab's cluster: made, with their Secrets, and run by its controllers."""

from __future__ import annotations

import json
import os
import subprocess
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml

from drkit.config.load import load
from drkit.cronjobs.tree import render
from drkit.points.signing import signer
from tests.lab.labs import kubectl
from tests.lab.site import DRKIT
from tests.lab.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from drkit.cronjobs.tree import Tree

Lab = dict[str, Any]
NAMESPACE = "test-cronjobs"
IMAGE = os.environ.get("DRKIT_IMAGE", "")
"""Of drkit, in this machine's engine: docker build -t drkit:lab . where a registry has its base image."""
MISSING = "NOT TESTED: DRKIT_IMAGE names no image of drkit; docker build -t drkit:lab ."
SUITE = "from-a-pod"
_PLACE = "/var/lib/lab/test-cronjobs"
_ENDS = {"Complete", "Failed"}


def put_image(lab: Lab) -> None:
    """Bring drkit's image to every node, without a registry."""
    for node in lab["nodes"]:
        inside = ["docker", "exec", "-i", node["container"], "k3s", "ctr", "images"]
        with subprocess.Popen(["docker", "save", IMAGE], stdout=subprocess.PIPE) as saved:
            subprocess.run([*inside, "import", "-"], stdin=saved.stdout, check=True, timeout=1800)
        assert saved.returncode == 0


def rendered(
    lab: Lab,
    directory: Path,
    *,
    drills: Mapping[str, Any] | None = None,
    named: list[str] | None = None,
    **cronjobs: Any,
) -> Tree:
    """The tree for the lab's own configuration, with its files where they are.

    Args:
        lab: it.
        directory: the changed configuration is written there.
        drills: the key ``drills`` where there is a job for them; no pod has the lab's power.
        named: databases of the workload's cluster; all of them where left out.
        cronjobs: more of the key ``cronjobs``.
    """
    document = yaml.safe_load(Path(lab["config"]).read_text())
    cronjobs = {"namespace": NAMESPACE, "image": IMAGE or "drkit:lab", "storage": "64Mi", **cronjobs}
    cluster = {"cnpg": "postgres/main-db"} | ({} if named is None else {"databases": named})
    changed = {**document, "databases": [cluster], "cronjobs": cronjobs}
    changed.pop("drills", None)
    if drills is not None:
        changed |= {"schedule": {"drills": {"cron": "0 1 1 1 *", "suite": SUITE}}, "drills": dict(drills)}
    _anchored(changed, Path(lab["config"]).parent)
    (directory / "drkit.yaml").write_text(json.dumps(changed))
    return render(load(directory / "drkit.yaml"), "lab", {}, {})


def _anchored(document: Any, place: Path) -> None:
    """Make the paths in a configuration those of the files beside it."""
    for key, value in document.items() if isinstance(document, dict) else enumerate(document):
        if isinstance(value, dict | list):
            _anchored(value, place)
        elif isinstance(value, str) and (place / value).is_file():
            document[key] = str(place / value)


def _server(lab: Lab) -> str:
    return str(next(node["container"] for node in lab["nodes"] if node["name"] == "server-1"))


def built(lab: Lab, tree: Tree, directory: Path) -> str:
    """What the cluster's own kubectl makes of the tree."""
    for path, text in tree.files.items():
        file = directory / "tree" / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    subprocess.run(["docker", "cp", f"{directory}/tree", f"{_server(lab)}:{_PLACE}"], check=True, timeout=60)
    try:
        done = kubectl(lab, "kustomize", f"{_PLACE}/overlays/lab")
    finally:
        subprocess.run(["docker", "exec", _server(lab), "rm", "-rf", _PLACE], check=True, timeout=60)
    assert done.status == 0, done.err
    return done.out


def without_times(manifest: str) -> str:
    """The objects with their CronJobs suspended: nothing runs but what the test starts."""
    found = [each for each in yaml.safe_load_all(manifest) if each]
    for each in found:
        if each["kind"] == "CronJob":
            each["spec"]["suspend"] = True
    return yaml.safe_dump_all(found)


@contextmanager
def applied(lab: Lab, manifest: str) -> Iterator[None]:
    """The objects in the cluster for the body; they, and nothing else, are gone after it."""
    done = kubectl(lab, "apply", "--server-side", "-f", "-", stdin=manifest)
    try:
        assert done.status == 0, done.err
        yield
    finally:
        kubectl(lab, "delete", "--ignore-not-found", "--timeout=180s", "-f", "-", stdin=manifest)


def psql(lab: Lab, script: str) -> None:
    """Run a script on the primary, each statement by itself."""
    found = kubectl(lab, "get", "cluster", "main-db", "-n", "postgres", "-o", "jsonpath={.status.currentPrimary}")
    argv = ["exec", "-i", "-n", "postgres", found.out.strip(), "-c", "postgres", "--"]
    done = kubectl(lab, *argv, "psql", "-X", "-q", "-v", "ON_ERROR_STOP=1", "-d", "postgres", stdin=script)
    assert done.status == 0, done.err


def run_job(lab: Lab, job: str, namespace: str, seconds: float) -> None:
    """Have the cluster's own CronJob controller start a Job, with the next minute, and see it to a good end."""
    change(lab, job, namespace, schedule="* * * * *", suspend=False)
    until(lambda: started(lab, job, namespace), 150, 1)
    change(lab, job, namespace, suspend=True)
    name = started(lab, job, namespace)
    how, said = _to_its_end(lab, name, namespace, seconds)
    assert how == "Complete", said


def try_job(lab: Lab, job: str, namespace: str, seconds: float) -> tuple[str, str]:
    """Start a Job from a CronJob by hand, as a user tries it; how it ended, and what its pods said last."""
    name = f"{job}-by-hand"
    made = kubectl(lab, "create", "job", f"--from=cronjob/{job}", name, "-n", namespace)
    assert made.status == 0, made.err
    return _to_its_end(lab, name, namespace, seconds)


def _to_its_end(lab: Lab, name: str, namespace: str, seconds: float) -> tuple[str, str]:
    until(lambda: ended(lab, name, namespace), seconds, 1)
    logs = kubectl(lab, "logs", "-n", namespace, "-l", f"batch.kubernetes.io/job-name={name}", "--tail=50")
    return ended(lab, name, namespace), logs.out + logs.err


def change(lab: Lab, job: str, namespace: str, **spec: Any) -> None:
    """Change fields of a CronJob's spec."""
    patch = ["--type=merge", "-p", json.dumps({"spec": spec})]
    done = kubectl(lab, "patch", "cronjob", job, "-n", namespace, *patch)
    assert done.status == 0, done.err


def started(lab: Lab, cron_job: str, namespace: str) -> str:
    """The Job that the controller made."""
    said = kubectl(lab, "get", "jobs", "-n", namespace, "-o", "json")
    for each in json.loads(said.out)["items"]:
        owners = each["metadata"].get("ownerReferences") or []
        if any((owner["kind"], owner["name"]) == ("CronJob", cron_job) for owner in owners):
            return str(each["metadata"]["name"])
    return ""


def ended(lab: Lab, name: str, namespace: str) -> str:
    """How a Job ended, as its condition says; empty while it has not."""
    said = kubectl(lab, "get", "job", name, "-n", namespace, "-o", "json")
    conditions = json.loads(said.out).get("status", {}).get("conditions", []) if said.status == 0 else []
    return next((each["type"] for each in conditions if each["status"] == "True" and each["type"] in _ENDS), "")


def points(lab: Lab, *first: str) -> list[dict[str, Any]]:
    """The recovery points, after a command that is run before."""
    if first:
        run(lab, *first)
    found: list[dict[str, Any]] = json.loads(run(lab, "points", "list", "--json"))["points"]
    return found


def run(lab: Lab, *words: str, config: str = "") -> str:
    """What a command of drkit on this machine prints, which must end well."""
    argv = [DRKIT, *words, "--config", config or lab["config"]]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def secrets(lab: Lab, tree: Tree) -> list[dict[str, Any]]:
    """The Secrets that somebody has to make, from the lab's own files."""
    place = Path(lab["config"]).parent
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
            return signer(load(Path(lab["config"])), may_create=False).delegate()
        name = files.get(key) or files[key.removeprefix("cluster-").removeprefix("databases-")]
        return (place / name).read_text()

    return [
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": each.name, "namespace": each.namespace},
            "stringData": {key: content(key) for key in each.keys},
        }
        for each in tree.secrets
    ]

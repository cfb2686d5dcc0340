"""k3s's Helm controller beside a real API server: the released controller, and the real Helm.

The controller creates a Job for each HelmChart. Its image, klipper-helm, is a shell script around Helm, and
``run_job`` is a stand-in for it. It follows the script ``entry`` of github.com/k3s-io/klipper-helm, including its
default ``failurePolicy``: a failed release is uninstalled, and installed again.
"""

from __future__ import annotations

import json
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from drkit.cluster.kube.api import Object
from drkit.common.progress import PlainReporter
from drkit_lab.docker_engine import connect
from drkit_lab.image_build import ensure_base
from drkit_lab.k3s.standin_build import GoModule, compile_module
from drkit_lab.packages import ensure_helm

_MODULE = GoModule(
    "helm-controller",
    requires=(("github.com/k3s-io/helm-controller", "0.16.17"),),
    packages=("github.com/k3s-io/helm-controller",),
    parent_directory=Path(__file__).with_name("modules"),
)
_HELM_VERSION = "3.19.0"
"""k3s 1.34 has this controller, and its image has Helm 3."""


def install_programs() -> dict[str, Path]:
    """Return the programs ``helm-controller`` and ``helm`` by name."""
    reporter = PlainReporter()
    programs = compile_module(_MODULE, reporter.note, lambda: ensure_base(connect(), reporter))
    return {**programs, "helm": ensure_helm(_HELM_VERSION)}


class HelmController:
    """A chart repository on loopback, and Helm for one cluster. ``commands`` has what the Jobs have run."""

    def __init__(self, helm: Path, kubeconfig: Path, directory: Path, repository_url: str) -> None:
        self.repository_url = repository_url
        self.commands: list[str] = []
        self._helm = helm
        self._directory = directory
        self._environment = {"KUBECONFIG": str(kubeconfig), "HOME": str(directory)}

    def publish(self, name: str, version: str, templates: list[Object]) -> None:
        """Add a version of a chart to the repository."""
        chart = self._directory / f"{name}-{version}" / name
        (chart / "templates").mkdir(parents=True)
        (chart / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": name, "version": version}))
        for number, template in enumerate(templates):
            (chart / f"templates/{number}.yaml").write_text(json.dumps(template))

        repository = str(self._directory / "repository")
        self._run("package", str(chart), "--destination", repository).check_returncode()
        self._run("repo", "index", repository).check_returncode()

    def run_job(self, pod: Object) -> bool:
        """Run the container of a Job's pod once, and return whether it has succeeded."""
        (container,) = pod["spec"]["containers"]
        variables = {entry["name"]: entry.get("value", "") for entry in container["env"]}
        action, *options = container["args"]

        name = variables["NAME"]
        release = [name, "--namespace", variables["TARGET_NAMESPACE"]]
        chart = [*options, name, variables["CHART"], "--timeout", variables.get("TIMEOUT", "5m")]

        listing = self._run("status", *release, "--output=json")
        status = json.loads(listing.stdout)["info"]["status"] if listing.returncode == 0 else ""
        if action == "delete":
            return not status or self._change("uninstall", *release, "--wait")

        self._run("repo", "add", "--force-update", name, variables["REPO"]).check_returncode()
        if status == "deployed":
            return self._change("upgrade", *chart)
        if status:
            assert variables["FAILURE_POLICY"] == "reinstall"
            self._change("uninstall", *release, "--wait")
        return self._change("install", *chart)

    def _change(self, command: str, *arguments: str) -> bool:
        self.commands.append(command)
        return self._run(command, *arguments).returncode == 0

    def _run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        argv = [str(self._helm), *arguments]
        return subprocess.run(argv, env=self._environment, capture_output=True, text=True, check=False)


@contextmanager
def running_controller(programs: dict[str, Path], kubeconfig: Path, directory: Path) -> Iterator[HelmController]:
    """Run the controller, which creates its own CRDs and logs to ``controller.log``."""
    (directory / "repository").mkdir(parents=True)
    handler = partial(SimpleHTTPRequestHandler, directory=directory / "repository")

    with ExitStack() as stack:
        repository = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), handler))
        threading.Thread(target=repository.serve_forever).start()
        stack.callback(repository.shutdown)

        log = stack.enter_context((directory / "controller.log").open("wb"))
        argv = [str(programs["helm-controller"]), f"--kubeconfig={kubeconfig}", "--pprof-port=0"]
        controller = stack.enter_context(subprocess.Popen(argv, env={}, stdout=log, stderr=log))
        stack.callback(controller.kill)

        yield HelmController(programs["helm"], kubeconfig, directory, f"http://127.0.0.1:{repository.server_port}")

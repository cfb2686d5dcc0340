"""Real applications as the pods of ``LiveWiki``, beside a controller that drkit does not know."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import requests

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.common import process
from drkit.common.errors import KubeRefused
from tests.support.applications.application import Application, Endpoint
from tests.support.applications.as_process import run_process
from tests.support.applications.judge import Judge
from tests.support.lab.live_wiki import LiveWiki
from tests.support.waiting import until


class PodApplication:
    """Runs an application's process for as long as a pod with the label ``app=NAME`` is on the node.

    Attributes:
        found_at_start: what the application had each time that it became ready, except the first.
    """

    def __init__(self, wiki: LiveWiki, application: Application, installation: Path, claim: str = "") -> None:
        self.judge = Judge(application)
        self.found_at_start: list[set[str]] = []
        self._wiki = wiki
        self._installation = installation
        self._volume = wiki.directory / claim
        self._process = ExitStack()
        self._endpoint: Endpoint | None = None

    def endpoint(self) -> Endpoint:
        """Wait until the application runs, and return its address."""
        until(lambda: self._endpoint)
        assert self._endpoint
        return self._endpoint

    def start(self, pod: Object) -> None:
        application = self.judge.application
        if not self._is_own(pod) or self._endpoint:
            return

        directory = self._wiki.directory / f"{application.name}-settings"
        directory.mkdir(exist_ok=True)
        running = run_process(
            application, self._installation, directory, volume=self._volume, server=self._wiki.postgres
        )
        endpoint = self._process.enter_context(running)

        if self.judge.acknowledged:
            self.found_at_start.append(set(application.read(endpoint)))
        self._endpoint = endpoint

    def stop(self, pod: Object | None = None) -> None:
        if pod is None or self._is_own(pod):
            self._endpoint = None
            self._process.close()

    def write_until_stopped(self) -> None:
        """Write as a user does, until the application's current process has ended."""
        endpoint = self.endpoint()
        while endpoint is self._endpoint:
            with suppress(requests.RequestException):
                self.judge.write(endpoint)
            process.pause(0.2)

    def _is_own(self, pod: Object) -> bool:
        return fields.labels(pod).get("app") == self.judge.application.name and "nodeName" in pod["spec"]


@contextmanager
def running_as_pods(wiki: LiveWiki, *applications: PodApplication) -> Iterator[None]:
    with ExitStack() as stack:
        for application in applications:
            stack.callback(application.stop)
            stack.enter_context(wiki.kubelet_hooks(application.start, application.stop))
        yield


@contextmanager
def reapplying(wiki: LiveWiki, manifests: dict[str, Object]) -> Iterator[None]:
    """Apply manifests, by their API paths, every second and with force. Delete the objects afterwards."""
    done = threading.Event()

    def reconcile() -> None:
        while not done.is_set():
            for path, manifest in manifests.items():
                with suppress(KubeRefused), process.cleaning_up():
                    wiki.api.apply(path, manifest, dry_run=False, manager="home-made-deployer")
            done.wait(1)

    thread = threading.Thread(target=reconcile)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        for path in manifests:
            wiki.api.delete(path)

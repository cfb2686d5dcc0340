"""The users of the applications during a disaster: they write, and notice when a site is down."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass

from tests.histories.applications import Application
from tests.histories.judge.recoveries import Write
from tests.histories.rig.cluster import Cluster
from tests.histories.rig.machines import Machine

_WRITE_SECONDS = 0.4
_PROBE_SECONDS = 0.3


@dataclass(kw_only=True)
class Traffic:
    cluster: Cluster
    applications: Mapping[str, Application]
    new_value: Callable[[str, str], str]
    acknowledge: Callable[[Write], None]

    def serving(self, machines: Iterable[Machine]) -> set[str]:
        """Return the applications that have a running pod on one of these machines, if that has a network."""
        pods = [pod for machine in machines if machine.answers for pod in machine.running_pods()]
        return {namespace for namespace, workload in pods if workload == "web"}

    def write(self, app: Application, machines: Iterable[Machine]) -> None:
        """Add a file or a row in each pod that runs, also on a machine that is cut off."""
        for machine in machines:
            value = self.new_value(app.name, "streamed")
            insert = f"insert into notes values ('{value}')"
            script = app.sql_script(insert) if app.database == "sqlite" else f"echo {value} >/data/{value}"

            if machine.run_in_pod(app.name, "web", script):
                self.acknowledge(Write(value, machine.id, app.volumes[0]))

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Let the applications write in turn."""
        apps = itertools.cycle([*self.applications.values()])

        with _repeating(lambda: self.write(next(apps), [*self.cluster.provider.machines]), _WRITE_SECONDS):
            yield

    @contextmanager
    def probing(self, applications: Collection[str]) -> Iterator[set[str]]:
        """Yield a set that collects those of the applications that are seen without a pod."""
        down: set[str] = set()

        def probe() -> None:
            down.update(set(applications) - self.serving([*self.cluster.provider.machines]))

        with _repeating(probe, _PROBE_SECONDS):
            yield down


@contextmanager
def _repeating(action: Callable[[], None], seconds: float) -> Iterator[None]:
    has_ended = threading.Event()
    errors: list[Exception] = []

    def repeat() -> None:
        try:
            while not has_ended.wait(seconds):
                action()
        except Exception as error:  # noqa: BLE001 - raised in the caller's thread
            errors.append(error)

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()

    for error in errors:
        raise error

"""Benchmark of the prober's scheduling delay and CPU usage.

Ten loopback targets and the control probe each get 50 requests per second over new connections. PostgreSQL and TLS are
real. A separate process answers HTTP, TCP and DNS.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from contextlib import contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, NamedTuple

from bench.figures import Figure
from bench.probe_targets import NAME
from bench.tools import ROOT
from drkit import process
from drkit.cluster.kubeconfig import Access, Credentials
from drkit.drill import values
from drkit.drill.probes.ledger import DATABASE, SETUP
from drkit.drill.probes.prober import start
from drkit.drill.probes.wanted import Asking, Control, Dns, Http, KubeApi, Place, Sql, Tcp
from drkit.drill.record import OK, Asked, Recorder, Used, read
from drkit.drill.values import Probe
from drkit.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from bench.figures import Book
    from bench.world import World
    from drkit.drill.probes.wanted import How

WHAT = "probes"
_EVERY = 0.02
_TIMEOUT = 5.0
_LATEST_MS = 10.0
_MOST_CORES = 0.5
_MILLISECONDS = " ms"


class _Targets(NamedTuple):
    pid: int
    ports: Mapping[str, int]
    certificate: str


@contextmanager
def _targets() -> Iterator[_Targets]:
    with TemporaryDirectory(prefix="drkit-bench-targets-") as directory:
        child = process.spawn(
            [sys.executable, "-m", "bench.probe_targets", directory],
            env=process.clean_environment(),
            stdin=subprocess.PIPE,
            stderr=sys.stderr.fileno(),
            cwd=str(ROOT),
        )
        try:
            assert child.stdout is not None  # noqa: S101 - spawn's default is a pipe
            line = child.stdout.readline()
            if not line:
                raise DrkitError("the probe targets failed to start")
            certificate = (Path(directory) / "certificate.pem").read_text(encoding="ascii")
            yield _Targets(child.pid, json.loads(line), certificate)
        finally:
            process.stop(child)


def _asked(world: World, targets: _Targets) -> list[Asking]:
    def at(name: str) -> Place:
        return Place("127.0.0.1", targets.ports[name])

    api = Access(f"https://{NAME}:6443", targets.certificate.encode(), "", Credentials())
    sql = Sql(world.postgres.address(DATABASE), "bench")
    requests: list[tuple[str, How]] = [
        (values.HTTP, Http(f"http://{NAME}/health", at("http"))),
        (values.HTTP, Http(f"http://{NAME}/ready", at("http"))),
        (values.HTTP, Http(f"https://{NAME}/health", at("https"), targets.certificate)),
        (values.KUBE_API, KubeApi(api, at("https"))),
        (values.TCP, Tcp(at("echo"))),
        (values.TCP, Tcp(at("echo"), "ping\n", "ping\n")),
        (values.DNS, Dns(at("dns"), "docfast.example", tcp=True)),
        (values.DNS, Dns(at("dns-udp"), "docfast.example")),
        (values.SQL_READ, sql),
        (values.SQL_WRITE, sql),
        (values.CONTROL, Control()),
    ]
    numbers = count(1)
    return [Asking(Probe(f"{kind} {next(numbers)}", kind, NAME, _EVERY, _TIMEOUT, None), request) for kind, request in requests]


def measure(world: World, book: Book, rounds: int, seconds: float) -> None:
    """Run the probes for ``seconds`` in each round."""
    world.recreate(DATABASE)
    world.execute(DATABASE, *SETUP)
    with _targets() as targets:
        probes = _asked(world, targets)
        meter = world.meter.beside({"targets": targets.pid})
        for number in range(rounds):
            path = world.directory / f"record-{number}"
            measured = meter.watch(partial(_probe, path, probes, seconds))
            book.add(WHAT, "drkit", measured, **_seen(path, len(probes)))


def _probe(path: Path, askings: Sequence[Asking], seconds: float) -> None:
    with Recorder(path, time.monotonic()) as recorder, start(path, recorder.start, askings):
        time.sleep(seconds)  # the probes run in the background


def _seen(path: Path, probes: int) -> dict[str, float]:
    entries = list(read(path))
    requests = [entry for entry in entries if isinstance(entry, Asked)]
    usage = [entry for entry in entries if isinstance(entry, Used)][-1]
    if len({entry.probe for entry in requests}) != probes:
        raise DrkitError("some probes sent no requests")
    failing = {entry.probe for entry in requests} - {entry.probe for entry in requests if entry.outcome == OK}
    if failing:
        raise DrkitError(f"every request of these probes failed: {', '.join(sorted(failing))}")
    delays = sorted(entry.sent - entry.due for entry in requests)
    latency = sorted(entry.at - entry.due for entry in requests)
    return {
        "questions": len(requests),
        "not_ok": len([entry for entry in requests if entry.outcome != OK]),
        "late_p50_ms": round(1000 * delays[len(delays) // 2], 3),
        "late_p99_ms": round(1000 * delays[len(delays) * 99 // 100], 3),
        "late_worst_ms": round(1000 * delays[-1], 3),
        "latency_p50_ms": round(1000 * latency[len(latency) // 2], 3),
        "cores": round(usage.cpu_seconds / usage.wall_seconds, 3),
    }


def figures(book: Book) -> Sequence[Figure]:
    """Return the scheduling delay and the CPU usage."""
    rounds = [record for record in book.raw if record["what"] == WHAT]
    if not rounds:
        return []
    title = f"probes: 10 targets, 50/s each, {sum(record['not_ok'] for record in rounds)} failed"
    return [
        Figure(f"{title}: p99 send delay", _MILLISECONDS, [record["late_p99_ms"] for record in rounds], _LATEST_MS),
        Figure("probes: median send delay", _MILLISECONDS, [record["late_p50_ms"] for record in rounds]),
        Figure("probes: CPU", " cores", [record["cores"] for record in rounds], _MOST_CORES),
    ]

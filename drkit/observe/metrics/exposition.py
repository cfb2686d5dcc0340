"""Metrics export as text, to a file, to a Pushgateway or over HTTP. Process metrics are not included."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING
from urllib.error import URLError
from urllib.parse import urlsplit

from prometheus_client import CollectorRegistry, exposition, push_to_gateway, start_http_server
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from drkit import state
from drkit.config.metrics import gateway
from drkit.errors import NotDelivered, UsageError
from drkit.observe.metrics.families import FAMILIES
from drkit.observe.metrics.parts import groups
from drkit.observe.metrics.samples import distinct, samples

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

    from prometheus_client import Metric

    from drkit.config.metrics import Part
    from drkit.observe.metrics.samples import Sample
    from drkit.observe.standing.judge import Standing

_DEADLINE = 30.0
JOB = "drkit"


class _Known(Collector):

    def __init__(self, cluster: str, found: Callable[[], Iterable[Sample]]) -> None:
        self._cluster, self._found = cluster, found

    def collect(self) -> Iterator[Metric]:
        unique = distinct(self._found())
        for family in FAMILIES.values():
            values = [sample for sample in unique if sample.name == family.name]
            gauge = GaugeMetricFamily(family.name, family.help, labels=("cluster", *family.labels))
            for sample in values:
                gauge.add_metric([self._cluster, *sample.labels], float(sample.value))
            if values:
                yield gauge


def registry(standing: Callable[[], Standing]) -> CollectorRegistry:
    """Return a registry that calls ``get_status`` on every collection."""
    return _registry(standing().known.status.cluster, lambda: samples(standing()))


def _registry(cluster: str, found: Callable[[], Iterable[Sample]]) -> CollectorRegistry:
    result = CollectorRegistry(auto_describe=False)
    result.register(_Known(cluster, found))
    return result


def text(standing: Standing) -> str:
    """Return the metrics in the Prometheus text format."""
    return exposition.generate_latest(registry(lambda: standing)).decode()


def write(standing: Standing, path: Path) -> None:
    """Atomically write a world-readable file for node_exporter's textfile collector.

    Raises:
        UsageError: the path is unsuitable; see ``check_textfile_path``.
        NotDelivered: the file cannot be written.
    """
    see_place(path)
    try:
        state.write_durably(path, text(standing), mode=0o644)
    except OSError as error:
        raise NotDelivered(
            f"{path} cannot be written: {error.strerror or error}",
            "grant this user write access; for the systemd service, regenerate the unit: drkit schedule unit",
        ) from error


def see_place(path: Path) -> None:
    """Check that node_exporter's textfile collector would read a file at this path.

    Raises:
        UsageError: the name does not end in ``.prom``, or the directory does not exist.
    """
    if path.suffix != ".prom":
        raise UsageError(f"{path}: node_exporter only reads files that end in .prom")
    if not path.parent.is_dir():
        raise UsageError(f"{path.parent} is not a directory", "use node_exporter's --collector.textfile.directory")


def push(standing: Standing, url: str, part: Part | None = None) -> None:
    """Replace this cluster's metrics under the job ``drkit`` on a Pushgateway.

    Args:
        url: the gateway's URL. It must not contain a password, which other local users could see.
        scope: restricts the push to one job and its vaults; other groups are left unchanged.

    Raises:
        UsageError: the URL is invalid.
        NotDelivered: the gateway is unreachable or rejects the metrics.
    """
    try:
        gateway(url)
    except ValueError as error:
        raise UsageError(f"--push: {error}") from None
    cluster, all_samples = standing.known.status.cluster, list(samples(standing))
    for key, group in groups(all_samples, part):
        _put(url, _registry(cluster, partial(iter, group)), {"cluster": cluster, **key})


def _put(url: str, told: CollectorRegistry, key: dict[str, str]) -> None:
    try:
        push_to_gateway(url, JOB, told, grouping_key=key, timeout=_DEADLINE)
    except (URLError, OSError, ValueError) as error:
        address = urlsplit(url)
        raise NotDelivered(
            f"the Pushgateway {address.scheme}://{address.netloc} did not accept the metrics: {error}",
            "check that the Pushgateway is running and reachable from this machine",
        ) from error


@contextmanager
def served(standing: Callable[[], Standing], address: str, port: int) -> Iterator[int]:
    """Serve metrics over HTTP, without authentication or TLS, and yield the port.

    Args:
        get_status: called on every scrape, so it must be fast.
        port: 0 selects a free port.

    Raises:
        UsageError: the address cannot be bound.
    """
    try:
        server, thread = start_http_server(port, address, registry(standing))
    except (OSError, OverflowError) as error:
        raise UsageError(f"--serve: cannot listen on {address} port {port}: {error}") from error
    try:
        yield server.server_port
    finally:
        server.shutdown()
        server.server_close()
        thread.join()

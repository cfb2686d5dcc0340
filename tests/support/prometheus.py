"""Prometheus and promtool for tests, which are skipped if the programs are missing."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import urllib3

from drkit.common import process
from drkit_lab.ports import free_port
from tests.support import ROOT
from tests.support.waiting import until

_DOWNLOAD_DIRECTORY = ROOT / "build/prometheus"


def program(name: str) -> str:
    """Return the path of a program, or skip the test if it is missing."""
    path = shutil.which(name) or shutil.which(_DOWNLOAD_DIRECTORY / name)
    if path is None:
        pytest.skip(f"{name} is not installed: run tools/prometheus")
    return str(path)


def query_api(url: str, **fields: str) -> Any:
    """Query the API of Prometheus and return the response's data."""
    response = urllib3.request("GET", url, fields=fields, retries=False)
    assert response.status == 200, response.data
    return json.loads(response.data)["data"]


@contextmanager
def run_prometheus(directory: Path, target: str) -> Iterator[str]:
    """Run a Prometheus that scrapes ``HOST:PORT`` every second, and yield its URL."""
    scraped = {"job_name": "drkit", "static_configs": [{"targets": [target]}]}
    file = directory / "prometheus.yml"
    file.write_text(json.dumps({"global": {"scrape_interval": "1s"}, "scrape_configs": [scraped]}))
    with _running(
        "prometheus", directory, f"--config.file={file}", f"--storage.tsdb.path={directory / 'data'}"
    ) as address:
        yield address


@contextmanager
def _running(name: str, directory: Path, *options: str) -> Iterator[str]:
    address = f"127.0.0.1:{free_port()}"
    with (directory / f"{name}.log").open("wb") as log:
        child = process.spawn(
            [program(name), f"--web.listen-address={address}", *options],
            env=process.clean_environment(),
            cwd=str(directory),
            stdout=log,
            stderr=log,
        )

    try:
        until(lambda: child.poll() is not None or _is_ready(address), every=0.05)
        assert child.poll() is None, (directory / f"{name}.log").read_text()
        yield f"http://{address}"
    finally:
        process.stop(child)


def _is_ready(address: str) -> bool:
    try:
        return urllib3.request("GET", f"http://{address}/-/ready", retries=False).status == 200
    except urllib3.exceptions.HTTPError:
        return False

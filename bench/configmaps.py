"""Generated Kubernetes objects for the export and apply benchmarks."""

from __future__ import annotations

import json
import random
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import urllib3

from drkit.cluster.kube.kubeconfig import ApiAccess, CredentialProvider
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError

_NAMESPACES = 10
_WRITERS = 8
_TEXT_CHARACTERS = 600
"""Gives objects of 1 KB, including names, labels and fields that the API server adds."""


class ConfigMapGenerator:
    """A generator of 1 KB ConfigMaps that are identical in every run."""

    def __init__(self, access: ApiAccess) -> None:
        identity = CredentialProvider(access, SystemClock())
        url = urllib3.util.parse_url(access.server)
        self._headers = {"Content-Type": "application/json", **identity.headers()}
        self._pool = urllib3.HTTPSConnectionPool(
            str(url.host), url.port, maxsize=_WRITERS, block=True, ssl_context=identity.ssl_context()
        )
        self._random = random.Random(7)

        for number in range(_NAMESPACES):
            self._post("/api/v1/namespaces", {"metadata": {"name": f"bench-{number}"}})

    def fill(self, numbers: range) -> None:
        """Create one ConfigMap for each number."""
        print(f"creating {len(numbers)} objects", flush=True)
        texts = [self._text() for _ in numbers]
        with ThreadPoolExecutor(_WRITERS) as pool:
            list(pool.map(self._create, numbers, texts))

    def _text(self) -> str:
        return "".join(self._random.choices("abcdefghijklmnopqrstuvwxyz     \n", k=_TEXT_CHARACTERS))

    def _create(self, number: int, text: str) -> None:
        namespace = f"bench-{number % _NAMESPACES}"
        labels = {"app.kubernetes.io/name": f"app-{number % 50}", "app.kubernetes.io/part-of": "bench"}
        data = {"settings.ini": text, "level": "info", "replicas": "3", "url": f"http://service-{number}:8080/path"}
        obj = {"metadata": {"name": f"settings-{number:05}", "labels": labels}, "data": data}
        self._post(f"/api/v1/namespaces/{namespace}/configmaps", obj)

    def _post(self, path: str, obj: dict[str, Any]) -> None:
        response = self._pool.request("POST", path, body=json.dumps(obj), headers=self._headers)
        if response.status != 201:
            raise DrkitError(f"{path}: {response.status} {response.data[:200]!r}")

"""``python -m bench.apply_bare KUBECONFIG FILE``: the baseline of concurrent server-side PATCH requests.

The file has two lines for each object: its API path and the request body.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import urllib3

from drkit.cluster.kube.kubeconfig import CredentialProvider, load_kubeconfig
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError

_CONCURRENCY = 8


def _is_namespace(path: bytes) -> bool:
    return path.startswith(b"/api/v1/namespaces/") and path.count(b"/") == 4


def main() -> None:
    """Apply all objects and print their number."""
    kubeconfig, requests_file = map(Path, sys.argv[1:])
    access = load_kubeconfig(kubeconfig)
    identity = CredentialProvider(access, SystemClock())
    headers = {"Content-Type": "application/apply-patch+yaml", **identity.headers()}
    url = urllib3.util.parse_url(access.server)
    pool = urllib3.HTTPSConnectionPool(
        str(url.host), url.port, maxsize=_CONCURRENCY, block=True, ssl_context=identity.ssl_context()
    )

    def send(path: bytes, body: bytes) -> None:
        response = pool.request("PATCH", f"{path.decode()}?fieldManager=bare&force=true", body=body, headers=headers)
        if response.status != 201:
            raise DrkitError(f"{path.decode()}: {response.status} {response.data[:200]!r}")

    def send_all(paths: Sequence[bytes], bodies: Sequence[bytes]) -> None:
        with ThreadPoolExecutor(_CONCURRENCY) as workers:
            list(workers.map(send, paths, bodies))

    lines = requests_file.read_bytes().splitlines()
    paths = lines[::2]
    bodies = lines[1::2]

    # The file starts with the namespaces, which must exist before their objects.
    namespace_count = sum(1 for path in paths if _is_namespace(path))
    send_all(paths[:namespace_count], bodies[:namespace_count])
    send_all(paths[namespace_count:], bodies[namespace_count:])
    print(len(paths))


if __name__ == "__main__":
    main()

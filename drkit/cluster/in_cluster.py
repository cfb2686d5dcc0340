"""API access from a pod, as its service account."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

from drkit.cluster.kubeconfig import Access, Credentials
from drkit.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Mapping

SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_HOST, _PORT = "KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT"
_HINT = "in-cluster requires a pod with a service account; otherwise set a kubeconfig path"


def access(environment: Mapping[str, str] = os.environ, directory: Path = SERVICE_ACCOUNT) -> Access:
    """Return API access as this pod's service account.

    See https://kubernetes.io/docs/tasks/run-application/access-api-from-pod/.

    Raises:
        ConfigurationError: drkit is not running in a pod with a service account.
    """
    host, port = environment.get(_HOST, ""), environment.get(_PORT, "")
    if not host or not port.isdecimal():
        raise ConfigurationError(f"cluster.kubeconfig: in-cluster: {_HOST} or {_PORT} is missing or invalid", _HINT)
    token, authority = directory / "token", directory / "ca.crt"
    try:
        certificate = authority.read_bytes()
        with token.open("rb"):
            pass  # only check access: the kubelet rotates the token
    except OSError as error:
        raise ConfigurationError(
            f"cluster.kubeconfig: in-cluster: {error.filename} cannot be read: {error.strerror}", _HINT
        ) from error
    if not certificate.strip():  # an empty CA would select the system trust store
        raise ConfigurationError(f"cluster.kubeconfig: in-cluster: {authority} is empty", _HINT)
    name = f"[{host}]" if ":" in host else host
    return Access(f"https://{name}:{port}", certificate, "", Credentials(token_file=token))

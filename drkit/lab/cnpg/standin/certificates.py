"""A cluster's CA and its certificates, in Secrets like CloudNativePG's (internal/controller/cluster_pki.go).

The stand-in does not renew them, so they last ten years instead of 90 days.
"""

from __future__ import annotations

import base64
import subprocess
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from .spec import metadata

if TYPE_CHECKING:
    from collections.abc import Mapping

    from .spec import ClusterSpec, Object

_REQUEST = ("req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "3650")
_SECONDS = 60.0


def authority(spec: ClusterSpec) -> Object:
    """Return the Secret of a new CA, like CloudNativePG's (internal/controller/cluster_pki.go).

    The stand-in does not renew certificates, so they last ten years instead of 90 days.
    """
    data = _generate("ca", {}, "-subj", f"/OU={spec.namespace}/CN={spec.name}")
    return _secret(spec, spec.ca_secret, "Opaque", data)


def leaf(spec: ClusterSpec, name: str, ca: Object, common_name: str) -> Object:
    """Return the Secret of a new certificate: the server's, or a client's whose common name is its role."""
    extensions = ["basicConstraints=critical,CA:FALSE", "extendedKeyUsage=clientAuth"]
    if name == spec.server_secret:
        domains = ("", f".{spec.namespace}", f".{spec.namespace}.svc")
        hosts = ",".join(f"DNS:{spec.name}-{role}{domain}" for role in ("rw", "ro", "r") for domain in domains)
        extensions[1:] = ["extendedKeyUsage=serverAuth", f"subjectAltName={hosts}"]
    options = [word for extension in extensions for word in ("-addext", extension)]
    data = _generate("tls", files(ca), "-subj", f"/CN={common_name}", "-CA", "ca.crt", "-CAkey", "ca.key", *options)
    return _secret(spec, name, "kubernetes.io/tls", data)


def files(secret: Object) -> dict[str, str]:
    """Return the decoded data of a Secret."""
    return {key: base64.b64decode(value).decode() for key, value in secret["data"].items()}


def _generate(stem: str, inputs: Mapping[str, str], *options: str) -> dict[str, str]:
    certificate, key = f"{stem}.crt", f"{stem}.key"
    with tempfile.TemporaryDirectory() as directory:
        for name, text in inputs.items():
            Path(directory, name).write_text(text, encoding="ascii")
        argv = ["openssl", *_REQUEST, *options, "-out", certificate, "-keyout", key]
        subprocess.run(argv, cwd=directory, check=True, timeout=_SECONDS)
        return {name: base64.b64encode(Path(directory, name).read_bytes()).decode() for name in (certificate, key)}


def _secret(spec: ClusterSpec, name: str, kind: str, data: Mapping[str, str]) -> Object:
    return {"apiVersion": "v1", "kind": "Secret", "type": kind, "metadata": metadata(spec, name), "data": data}

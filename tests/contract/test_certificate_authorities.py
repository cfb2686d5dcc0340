"""Every TLS client trusts what the machine trusts, and nothing else. A kubeconfig's authority stays the only one."""

from __future__ import annotations

import json
import os
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from drkit.common.certificate_authorities import private_authorities
from tests.support import tls_clients
from tests.support.http_sink import Sink, sink

pytestmark = pytest.mark.slow

_CREATE_CERTIFICATES = """
request='openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256'
mkdir certs
$request -subj /CN=private -keyout ca.key -out certs/ca-certificates.crt
$request -subj /CN=other -keyout other.key -out other.crt
$request -subj /CN=server -keyout server.key -out server.crt -CA certs/ca-certificates.crt -CAkey ca.key \\
    -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE
cp certs/ca-certificates.crt certs/private.pem
openssl rehash certs
"""
"""As in most tutorials, the authority has no key usage. Python 3.13 rejects that by default, and curl does not."""


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sink]:
    monkeypatch.chdir(tmp_path)
    subprocess.run(["sh", "-ec", _CREATE_CERTIFICATES], check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("server.crt", "server.key")
    with sink(tls=context) as running:
        yield running


def run_clients(server: Sink, preparation: str) -> dict[str, str]:
    """Return the outcome of each client, after a shell command that runs in a private mount namespace."""
    shell = ["unshare", "--map-root-user", "--mount", "sh", "-ec", f'{preparation}; exec "$@"', "sh"]
    program = [sys.executable, "-P", tls_clients.__file__, server.address, "other.crt"]
    env = {"PATH": os.environ["PATH"], "HOME": str(Path.cwd()), "KEY": "of-the-bucket", "DRKIT_RETRY_SECONDS": "0"}
    return dict(json.loads(subprocess.check_output([*shell, *program], env=env)))


@pytest.mark.parametrize(
    "preparation",
    [
        pytest.param("mount --bind certs /etc/ssl/certs", id="system"),
        pytest.param("export SSL_CERT_DIR=$PWD/certs", id="directory", marks=pytest.mark.hours),
        pytest.param("export SSL_CERT_FILE=$PWD/authorities.pem", id="pod"),
    ],
)
def test_private_authority_is_trusted(server: Sink, preparation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SSL_CERT_DIR", "certs")
    Path("authorities.pem").write_bytes(private_authorities())  # what the chart's Secret gets

    outcomes = run_clients(server, preparation)

    connected = {urlsplit(request.path).path.split("/")[1] for request in server.sent}
    assert connected == outcomes.keys() - {"kubernetes"}, outcomes
    assert "certificate verify failed" in outcomes["kubernetes"]


def test_unknown_authority_is_named_as_the_cause(server: Sink) -> None:
    outcomes = run_clients(server, "true")

    assert server.sent == []
    assert [name for name, outcome in outcomes.items() if "certificate" not in outcome] == []
    for name in ("bucket", "hetzner", "apprise", "ping", "tailscale"):
        assert "update-ca-certificates" in outcomes[name]

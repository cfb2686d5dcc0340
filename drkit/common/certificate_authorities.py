"""Make every TLS client trust the certificate authorities that this machine trusts.

Left alone, requests and botocore use a list of their own, and conda's Python and psycopg's libpq look where they were
built. All of them obey environment variables, which also reach child processes. A client that is given an authority,
as by a kubeconfig, reads none of these variables.

As in OpenSSL, the machine's authorities are those of one file and of some directories. ``SSL_CERT_FILE`` replaces the
file, and ``SSL_CERT_DIR`` the directories (openssl-env(7)).
"""

from __future__ import annotations

import os
import ssl
from pathlib import Path

from drkit.common.system_calls import memfd_create

_BUNDLE_VARIABLES = ("REQUESTS_CA_BUNDLE", "AWS_CA_BUNDLE", "CURL_CA_BUNDLE")
"""For the clients that read one file and no directory."""
TRUST_VARIABLES = ("SSL_CERT_FILE", "SSL_CERT_DIR", *_BUNDLE_VARIABLES)

SYSTEM_FILES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Alpine, Arch
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # Fedora, RHEL
    "/etc/ssl/ca-bundle.pem",  # openSUSE
    "/etc/ssl/cert.pem",
)
_SYSTEM_DIRECTORY = "/etc/ssl/certs"
_HASHED_NAME = "????????.[0-9]"
"""OpenSSL ignores the other files of a directory (openssl-rehash(1))."""
_UNKNOWN_ISSUER_CODES = frozenset({2, 18, 19, 20, 21})
"""From OpenSSL's x509_vfy.h: the issuer is not found, or the certificate is self-signed."""
_BEGIN = b"-----BEGIN CERTIFICATE-----"
_END = b"-----END CERTIFICATE-----"


def trust_machine_authorities() -> None:
    """Set the variables that the user has not set. Call this once, before any HTTP library is imported.

    This changes the entire process: its environment, and the strictness of its certificate checks.
    """
    _accept_what_curl_accepts()

    bundle = _machine_file()
    authorities = _machine_authorities()
    if not authorities:  # the libraries' own lists are better than none
        return

    if bundle:
        os.environ["SSL_CERT_FILE"] = bundle
    os.environ["SSL_CERT_DIR"] = _machine_directories()

    # If the directories add authorities, the clients that read only one file need a file with all of them.
    if authorities != _read_certificates(Path(bundle)):
        bundle = _keep_in_memory(_as_pem(authorities))

    for variable in _BUNDLE_VARIABLES:
        configured = os.environ.get(variable, "")
        # Such a file is in the memory of the drkit process that has started this one, and that may exit first.
        belongs_to_parent = configured.startswith("/proc/")
        if not configured or belongs_to_parent:
            os.environ[variable] = bundle


def private_authorities() -> bytes:
    """Return, as PEM, the authorities that this machine trusts and that are not on Mozilla's public list."""
    from requests.utils import DEFAULT_CA_BUNDLE_PATH  # noqa: PLC0415 - slow to import

    return _as_pem(_machine_authorities() - _read_certificates(Path(DEFAULT_CA_BUNDLE_PATH)))


def find_certificate_error(error: BaseException | None) -> ssl.SSLCertVerificationError | None:
    """Return the rejection of a server's certificate that has caused an error, if any."""
    seen = []
    while error is not None and error not in seen:
        if isinstance(error, ssl.SSLCertVerificationError):
            return error

        seen.append(error)
        wrapped = (argument for argument in error.args if isinstance(argument, BaseException))
        error = next(wrapped, None) or error.__cause__ or error.__context__

    return None


def certificate_hint(error: BaseException) -> str:
    """Return what to do about a rejected certificate, or an empty string if the error has another cause."""
    rejection = find_certificate_error(error)
    if rejection is None:
        return ""

    if rejection.verify_code in _UNKNOWN_ISSUER_CODES:
        return (
            "this machine does not trust the certificate authority (CA) of the server: copy the CA's certificate to "
            "/usr/local/share/ca-certificates/NAME.crt and run update-ca-certificates, or name it in SSL_CERT_FILE"
        )
    return f"the server's certificate is invalid ({rejection.verify_message}): check it, the address and this clock"


def _accept_what_curl_accepts() -> None:
    """Turn off the strict mode of Python 3.13, which rejects an authority that a plain ``openssl req -x509`` has made.

    Signatures, names and dates are still checked. Apprise and hcloud accept no TLS context, so the flag is cleared
    where ``ssl.create_default_context`` and urllib3 read it.
    """
    import _ssl  # noqa: PLC0415 - only this workaround may use it

    for module in (ssl, _ssl):
        vars(module)["VERIFY_X509_STRICT"] = 0


def _machine_file() -> str:
    """Return the path of the file with this machine's authorities, or an empty string if there is none."""
    readable_files = (name for name in SYSTEM_FILES if os.access(name, os.R_OK))
    return os.environ.get("SSL_CERT_FILE") or next(readable_files, "")


def _machine_directories() -> str:
    return os.environ.get("SSL_CERT_DIR") or _SYSTEM_DIRECTORY


def _machine_authorities() -> set[bytes]:
    authorities = _read_certificates(Path(_machine_file()))

    for directory in _machine_directories().split(os.pathsep):
        if os.access(directory, os.R_OK):
            for file in Path(directory).glob(_HASHED_NAME):
                authorities |= _read_certificates(file)

    return authorities


def _read_certificates(file: Path) -> set[bytes]:
    """Return the base64 text of each certificate. Like OpenSSL, ignore a file that cannot be read."""
    try:
        _preamble, *blocks = file.read_bytes().split(_BEGIN)
    except OSError:
        return set()

    certificates = set()
    for block in blocks:
        text, end_marker, _ = block.partition(_END)
        if end_marker:
            certificates.add(b"\n".join(text.split()))
    return certificates


def _as_pem(certificates: set[bytes]) -> bytes:
    return b"".join(b"%b\n%b\n%b\n" % (_BEGIN, text, _END) for text in sorted(certificates))


def _keep_in_memory(content: bytes) -> str:
    """Return the path of a file that lasts as long as this process."""
    fd = memfd_create("authorities")
    path = f"/proc/{os.getpid()}/fd/{fd}"
    Path(path).write_bytes(content)
    return path

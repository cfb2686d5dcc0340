"""Verifying the file ``InRelease`` of a Debian mirror, which has the digests of all package indexes.

This needs ``gpgv`` or ``sqv``; apt depends on one of them. Only the signature of the release's own key counts. drkit
brings that key, so it needs no keyring of Debian on this machine.
"""

from __future__ import annotations

import base64
import re
import shutil
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from drkit.common.errors import SourceFailed

_RELEASE_KEYS = {
    # 4D64FEC119C2029067D6E791F8D2585B8783D481
    "bookworm": """
        mDMEY865UxYJKwYBBAHaRw8BAQdAd7Z0srwuhlB6JKFkcf4HU4SSS/xcRfwEQWzrcrf6AEq0SURlYmlhbiBTdGFibGUgUmVsZWFz
        ZSBLZXkgKDEyL2Jvb2t3b3JtKSA8ZGViaWFuLXJlbGVhc2VAbGlzdHMuZGViaWFuLm9yZz6IlgQTFggAPhYhBE1k/sEZwgKQZ9bn
        kfjSWFuHg9SBBQJjzrlTAhsDBQkPCZwABQsJCAcCBhUKCQgLAgQWAgMBAh4BAheAAAoJEPjSWFuHg9SBSgwBAP9qpeO5z1s5m4D4
        z3TcqDo1wez6DNya27QWWoG/4oBsAQCEN8Z00DXagPHbwrvsY2t9BCsT+PgnSn9biobwX7bDDg==
    """,
    # 41587F7DB8C774BCCF131416762F67A0B2C39DE4
    "trixie": """
        mDMEZ+Gq1RYJKwYBBAHaRw8BAQdARlh1OX84KPJRedAP/M7WxPFEthWypAp8nvedFhqaX0q0R0RlYmlhbiBTdGFibGUgUmVsZWFz
        ZSBLZXkgKDEzL3RyaXhpZSkgPGRlYmlhbi1yZWxlYXNlQGxpc3RzLmRlYmlhbi5vcmc+iJYEExYIAD4WIQRBWH99uMd0vM8TFBZ2
        L2egssOd5AUCZ+Gq1QIbAwUJDwmcAAULCQgHAgYVCgkICwIEFgIDAQIeAQIXgAAKCRB2L2egssOd5DjVAP49S/e9VAtn9ip2DXj5
        zx87MpUXnLHAhT/LsJ7JodnKoQEA8murEqdcC0pPsAA6Gmev/lz0MWUyfe5Y6DMB6t16FQs=
    """,
}
"""The Debian Stable Release Keys, each below its fingerprint: ``gpg --export-options export-minimal --export``."""


def signed_text(message: bytes, suite: str) -> str:
    """Return the text of a message that the key of a release, such as ``trixie``, has signed.

    The text is the verifying program's output, so nothing that stands around the signed part is used.

    Raises:
        ValueError: the message has no valid signature of that key.
        SourceFailed: neither program is installed.
    """
    with TemporaryDirectory(prefix="drkit-release-") as directory:
        Path(directory, "key.gpg").write_bytes(base64.b64decode(_RELEASE_KEYS[suite]))
        Path(directory, "InRelease").write_bytes(message)

        if not _verify(directory):
            raise ValueError("it has no valid signature of Debian's release key")
        return Path(directory, "Release").read_text(encoding="utf-8")


def _verify(directory: str) -> bool:
    options = ["--keyring", "./key.gpg", "--output", "Release"]

    if shutil.which("gpgv"):
        status = _run(["gpgv", *options, "--homedir", ".", "--status-fd", "1", "InRelease"], directory).stdout
        keywords = re.findall(rb"^\[GNUPG:\] (\w+)", status, re.MULTILINE)

        # The exit status is of no use, because gpgv also fails for the signatures of Debian's other keys.
        # It reports a second text, which may be unsigned, as an ERROR.
        return b"VALIDSIG" in keywords and b"ERROR" not in keywords and b"BADSIG" not in keywords

    if shutil.which("sqv"):
        return _run(["sqv", *options, "--cleartext", "InRelease"], directory).returncode == 0

    raise SourceFailed(
        "cannot verify Debian's signature: install the package gpgv or gnupg2, or sqv 1.3 or newer", final=True
    )


def _run(argv: list[str], directory: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(argv, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, check=False)

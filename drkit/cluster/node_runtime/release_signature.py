"""Verifying the file ``InRelease`` of a Debian mirror, which has the digests of all package indexes.

This needs GnuPG or ``sqv``; apt depends on one of them. Only the signature of the release's own key counts. drkit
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

_GNUPG_OPTIONS = ("--homedir", ".", "--status-fd", "1")
_VERIFIERS = {
    "gpgv": _GNUPG_OPTIONS,
    # The gpgv of GnuPG 2.5 stops at the first signature of an unknown key, and the release key signs last.
    # gpg goes on, unless it has --batch.
    "gpg": (*_GNUPG_OPTIONS, "--no-options", "--no-default-keyring", "--no-autostart", "--no-tty", "--verify"),
    "sqv": ("--cleartext",),
}
"""The programs that can verify a signature, in the order in which they are tried, each with its own options."""


def signed_text(message: bytes, suite: str) -> str:
    """Return the text of a message that the key of a release, such as ``trixie``, has signed.

    The text is the verifying program's output, so nothing that stands around the signed part is used.

    Raises:
        ValueError: the message has no valid signature of that key.
        SourceFailed: no program is installed that can verify it.
    """
    programs = [program for program in _VERIFIERS if shutil.which(program)]
    if not programs:
        raise SourceFailed(
            "cannot verify Debian's signature: install the package gpgv or gnupg2, or sqv 1.3 or newer", final=True
        )

    for program in programs:
        with TemporaryDirectory(prefix="drkit-release-") as directory:
            Path(directory, "key.gpg").write_bytes(base64.b64decode(_RELEASE_KEYS[suite]))
            Path(directory, "InRelease").write_bytes(message)

            if _verify(program, directory):
                return Path(directory, "Release").read_text(encoding="utf-8")

    raise ValueError(f"it has no valid signature of Debian's release key, according to {' and '.join(programs)}")


def _verify(program: str, directory: str) -> bool:
    argv = [program, "--keyring", "./key.gpg", "--output", "Release", *_VERIFIERS[program], "InRelease"]
    result = subprocess.run(argv, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    if program == "sqv":
        return result.returncode == 0

    # GnuPG's exit status is of no use, because it also fails for the signatures of Debian's other keys.
    # It reports a second text, which may be unsigned, as an ERROR.
    keywords = re.findall(rb"^\[GNUPG:\] (\w+)", result.stdout, re.MULTILINE)
    return b"VALIDSIG" in keywords and b"ERROR" not in keywords and b"BADSIG" not in keywords

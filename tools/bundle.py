"""``python3 -m tools.bundle DIRECTORY [MACHINE]``: assemble drkit with its own Python, Borg and libraries.

``./install`` and ``tools/dist`` run this. The result can be moved, and runs on any Linux. Nothing is compiled: Python
and Borg are Debian's, as on the nodes, and the rest are the wheels in ``requirements.lock``.

This runs in the machine's own Python, from 3.9, and with the standard library alone.
"""

from __future__ import annotations

import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from drkit.cluster.node_runtime.archive import ARCHITECTURES, PYTHON, PYTHON_AND_BORG
from drkit.cluster.node_runtime.debian_mirror import MIRROR_VARIABLE
from drkit.cluster.node_runtime.debian_packages import PackedFile, launcher, unpack_programs, write_file
from drkit.common.certificate_authorities import SYSTEM_FILES
from drkit.common.errors import DrkitError, SourceFailed

_ROOT = Path(__file__).parents[1]
_PACKAGES = (
    *PYTHON_AND_BORG,
    "libseccomp2",
    "util-linux",  # for setpriv
    "libstdc++6",  # wheels may rely on it
    "python3-pip",  # also installs the user's plugins
    "python3-hatchling",
    "python3-pathspec",
    "python3-pluggy",
    "python3-trove-classifiers",
)
_FROM_DEBIAN = re.compile(r"^(?:borgbackup|msgpack)==.*\n(?: .*\n)*", re.MULTILINE)
"""Their entries in the lock file. Borg has no wheel, and accepts only certain versions of msgpack."""
_GLIBC_MINORS = range(41, 16, -1)
"""Debian 13 has glibc 2.41, and the oldest wheels are built for 2.17."""

_COMMAND = """\
#!/bin/sh
self=$(readlink -f "$0")
exec "${{self%/*}}/python" -P -m {module} "$@"
"""
_FIND_AUTHORITIES = f"""
def where():
    import os
    files = (os.environ.get("SSL_CERT_FILE", ""), *{SYSTEM_FILES!r})
    return next(filter(os.path.isfile, files), files[-1])
"""
"""Debian's pip looks for the certificate authorities only where Debian has them."""


def assemble(prefix: Path, machine: str) -> None:
    """Create the directory for a type of machine, such as ``aarch64``."""
    _report("downloading Python and Borg")
    python = _unpack_python(prefix, machine)

    with TemporaryDirectory() as scratch:
        if machine != platform.machine():
            python = _unpack_python(Path(scratch, "native"), platform.machine())

        _report("downloading the libraries")
        _install_wheels(python, prefix / f"lib/{PYTHON}/dist-packages", machine, Path(scratch))

        # The service cannot write to its installation, so each start would compile all modules again.
        _report("preparing them for a fast start")
        subprocess.run([python, "-Wignore", "-m", "compileall", "-q", "-j0", prefix / "lib"], check=True)

    for module in ("drkit", "borg"):
        write_file(prefix, PackedFile(f"bin/{module}", _COMMAND.format(module=module).encode()))
    shutil.copy(_ROOT / "install", prefix)
    shutil.copy(_ROOT / "LICENSE", prefix / "licenses/drkit")


def _unpack_python(prefix: Path, machine: str) -> Path:
    try:
        unpack_programs(prefix, _PACKAGES, ARCHITECTURES[machine])
    except SourceFailed as error:
        hint = f"check the network, or set {MIRROR_VARIABLE} to the URL of another Debian mirror"
        raise DrkitError(error.message, hint) from error

    # Debian's scripts would start the machine's Python. -E and -s keep that one's modules out.
    shutil.rmtree(prefix / "bin")
    write_file(prefix, launcher("python", command=f"{PYTHON} -E -s"))
    write_file(prefix, launcher("setpriv", command="setpriv"))
    for program in (prefix / "lib/programs").iterdir():
        if program.name not in {PYTHON, "setpriv"}:
            program.unlink()

    (prefix / f"lib/{PYTHON}/EXTERNALLY-MANAGED").unlink()
    with (prefix / "lib/python3/dist-packages/pip/_vendor/certifi/core.py").open("a") as module:
        module.write(_FIND_AUTHORITIES)

    return prefix / "bin/python"


def _install_wheels(python: Path, target: Path, machine: str, scratch: Path) -> None:
    requirements = scratch / "requirements.txt"
    requirements.write_text(_FROM_DEBIAN.sub("", (_ROOT / "requirements.lock").read_text()))

    pip = [str(python), "-m", "pip", "install", "--quiet", "--root-user-action=ignore", "--no-user"]
    pip += ["--no-deps", "--no-compile", "--upgrade", f"--target={target}"]
    platforms = [f"--platform=manylinux_2_{minor}_{machine}" for minor in _GLIBC_MINORS]

    subprocess.run([*pip, *platforms, "--only-binary=:all:", "--require-hashes", "-r", requirements], check=True)
    subprocess.run([*pip, "--no-index", "--no-build-isolation", _ROOT], check=True)

    # The asynchronous Kubernetes client would take 64 MB.
    for unused in ("bin", "kubernetes/aio"):
        shutil.rmtree(target / unused)


def _report(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def main(directory: str, machine: str = platform.machine()) -> None:
    """Assemble the directory, or exit with a message."""
    try:
        assemble(Path(directory).absolute(), machine)
    except DrkitError as error:
        sys.exit(f"error: {error.message}\nhint: {error.hint}")
    except subprocess.CalledProcessError:
        sys.exit("error: cannot install the libraries\nhint: check the output above, and that PyPI is reachable")
    except OSError as error:
        sys.exit(f"error: {error}\nhint: drkit needs 1 GB of free space while it is installed, without noexec")
    except KeyboardInterrupt:
        sys.exit("interrupted")


if __name__ == "__main__":
    main(*sys.argv[1:])

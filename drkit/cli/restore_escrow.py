"""``drkit restore --escrow``: get from a bundle to a configuration.

The escrow bundle is a file with ``drkit.yaml`` and all keys, encrypted with age. age calls the private key that opens
it an *identity*. These two are all that a restore on a new machine needs.
"""

from __future__ import annotations

import getpass
import sys
from contextlib import ExitStack
from pathlib import Path

from drkit.cli.common import reporter, require_cluster_name
from drkit.common import state
from drkit.common.errors import UsageError
from drkit.escrow.bundle import IDENTITY_PREFIX, Identity, read_identity
from drkit.escrow.install_bundle import find_identity, install_bundle
from drkit.escrow.open_bundle import decrypt_bundle

_MEMORY = Path("/dev/shm")  # noqa: S108 - only a private directory is created in it


def open_identity(bundle: Path, given: Path | None) -> Identity:
    """Return the bundle's private key: the given one, one that lies nearby, or one that the user pastes."""
    file = given or find_identity(bundle)
    return read_identity(file) if file else _ask_for_identity(bundle)


def _ask_for_identity(bundle: Path) -> Identity:
    if sys.stdin is None or not sys.stdin.isatty():
        raise UsageError(f"no private key for {bundle} found beside it, here or in ~/.ssh", "add --identity FILE")

    answer = getpass.getpass(f"the bundle's private key: paste {IDENTITY_PREFIX}…, or type its file: ").strip()
    if answer.upper().startswith(IDENTITY_PREFIX):
        return Identity(name="the pasted key", text=answer.upper().encode())

    file = Path(answer).expanduser()
    if not file.is_file():  # the answer may be a part of the key, so it is not repeated
        raise UsageError("that is neither an age key nor a file", "try again, or add --identity FILE")
    return read_identity(file)


def open_configuration(
    bundle: Path, identity: Identity, confirmation: str, stack: ExitStack, *, temporary: bool
) -> Path:
    """Write the bundle's files, unencrypted, to the user's configuration directory. Return the path of ``drkit.yaml``.

    Args:
        confirmation: the value of ``--confirm``. The user has to confirm a bundle whose configuration runs commands.
        temporary: write to a directory in memory instead, which is removed when ``stack`` is closed.
    """
    escrow = decrypt_bundle(bundle, identity)

    def confirm(consequence: str) -> None:
        require_cluster_name(escrow.manifest.cluster, confirmation=confirmation, consequence=consequence)

    scratch = stack.enter_context(state.workspace(_MEMORY)) if temporary else None
    file = install_bundle(escrow, bundle, confirm, scratch=scratch)
    if not temporary:
        reporter().note(f"the configuration and its keys are in {file.parent}")
    return file

"""Restore with no more than a new machine would have after a disaster: the escrow bundle, and the vaults.

The user keeps the bundle and its private key elsewhere. So its files are collected again, as an export does, and
``drkit status`` reports if they differ from the exported ones. The cache is empty, because it could hide a damaged
vault. The journal stays in this machine's state directory, where the next process finds it after a kill.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from drkit.cluster.nodes.runtime import runtime_cache
from drkit.common import state
from drkit.config.loader import read_config_text
from drkit.escrow.bundle import CONFIG
from drkit.escrow.collect_keys import collect_key_material
from drkit.escrow.export_bundle import needed_to_restore
from drkit.escrow.open_bundle import extract_files
from drkit.vault.site import Site, open_site

_MEMORY = Path("/dev/shm")  # noqa: S108 - only a private directory is created in it


class BlankMachine(NamedTuple):
    """The site to restore from, and the settings whose secrets a bundle cannot include."""

    site: Site
    missing: tuple[str, ...] = ()


@contextmanager
def blank_machine(site: Site, *, from_vault: str) -> Iterator[BlankMachine]:
    """Yield the site as ``drkit restore --escrow`` would open it. During the block, the process has an empty cache.

    Raises:
        DrkitError: a vault cannot be reached or opened.
    """
    # A pod has nothing but the keys in its Secrets. With --from-vault, another vault may be unable to export its key.
    if site.config.is_in_pod or from_vault:
        with _empty_cache():
            yield BlankMachine(site)
        return

    material = collect_key_material(site.config, read_config_text(site.file))

    with state.workspace(_MEMORY) as directory, _empty_cache():
        extract_files({item.file: item.content for item in material.items}, directory / "escrow")
        yield BlankMachine(open_site(directory / "escrow" / CONFIG), needed_to_restore(material.missing))


@contextmanager
def _empty_cache() -> Iterator[None]:
    # These are Debian's packages, and no part of a backup. A machine without a mirror has got them by hand.
    downloads = runtime_cache()
    downloads.mkdir(exist_ok=True)

    with state.workspace(state.cache_dir()) as directory, state.redirected("XDG_CACHE_HOME", directory):
        runtime_cache().symlink_to(downloads)
        yield

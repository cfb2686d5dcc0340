"""What the pods know about the escrow bundle, which only a machine outside the cluster exports.

When that machine writes the chart's Secrets, it adds the state of the bundle, with digests of the keys and of the
chart's values (the configuration). A pod compares these digests with what it has mounted, to notice later changes.

The bundle is an encrypted file with the configuration and all keys, for a restore from a new machine. It may be useless
once they have changed, so the status that a pod determines has to report that.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from drkit.common.state_files import StateFile
from drkit.common.values import Value
from drkit.config.in_pod import KEYS_DIRECTORY, PodSetup, for_pods, read_pod_setup
from drkit.config.loader import read_config_text, validate_config
from drkit.escrow.collect_keys import canonical_config
from drkit.service.status.facts import EscrowFacts

ESCROW_KEY = "escrow.json"
"""The name of the record in its Secret, and so of its file in a pod."""


class PublishedEscrow(Value):
    """The state of the bundle, the values and the keys when the Secrets were written."""

    facts: EscrowFacts
    values: str
    """The SHA-256 of the chart's values."""
    keys: dict[str, str]
    """The SHA-256 of each key, by its name in the Secrets."""


def publish_escrow(facts: EscrowFacts, file: Path, setup: PodSetup, keys: Mapping[str, bytes]) -> PublishedEscrow:
    """Return the record to store under ``ESCROW_KEY``.

    Args:
        keys: the content of each key, by its name in the Secrets.
    """
    # Only this machine can see whether the user has moved the bundle away, so the pods must not report that.
    shared_facts = replace(facts, local_file="", local_key="")

    return PublishedEscrow(
        facts=shared_facts,
        values=_digest_values(file, setup),
        keys={name: _digest(content) for name, content in keys.items()},
    )


def read_published_escrow(file: Path) -> EscrowFacts:
    """Return the state of the bundle in a pod. It is outdated if the values or a Secret were changed without drkit.

    Without a readable record, the bundle counts as never exported. Only the keys that this pod mounts are compared.
    """
    directory = file.parent / KEYS_DIRECTORY
    published = StateFile[PublishedEscrow | None](directory / ESCROW_KEY, PublishedEscrow, default=None).read()
    if published is None:
        return EscrowFacts(exported_at=None)

    changed_keys = []
    for name, published_digest in published.keys.items():
        path = directory / name
        if path.exists() and _digest(path.read_bytes()) != published_digest:
            changed_keys.append(name)

    values_digest = _digest_values(file, read_pod_setup(file))
    return replace(
        published.facts,
        outdated_keys=(*published.facts.outdated_keys, *changed_keys),
        has_other_values=values_digest != published.values,
    )


def _digest_values(file: Path, setup: PodSetup) -> str:
    """Return the digest of the configuration as the pods use it, so that it is the same inside and outside of them."""
    config = validate_config(file, read_config_text(file))
    pod_config = for_pods(config, setup)
    return _digest(canonical_config(pod_config))


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()

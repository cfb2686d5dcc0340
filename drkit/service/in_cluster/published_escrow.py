"""What the pods know about the escrow bundle, which only a machine outside the cluster exports."""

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


class PublishedEscrow(Value):
    """The state of the bundle when the Secrets were written, and the SHA-256 of the values and of each key then."""

    facts: EscrowFacts
    values: str
    keys: dict[str, str]


def publish_escrow(facts: EscrowFacts, file: Path, setup: PodSetup, keys: Mapping[str, bytes]) -> PublishedEscrow:
    """Return the record for the Secret. Whether the user has moved the bundle away is known only on this machine."""
    return PublishedEscrow(
        facts=replace(facts, local_file="", local_key=""),
        values=_digest_values(file, setup),
        keys={name: _digest(content) for name, content in keys.items()},
    )


def read_published_escrow(file: Path) -> EscrowFacts:
    """Return the state of the bundle in a pod. It is outdated if the values or a Secret were changed without drkit."""
    directory = file.parent / KEYS_DIRECTORY
    published = StateFile[PublishedEscrow | None](directory / ESCROW_KEY, PublishedEscrow, default=None).read()
    if published is None:
        return EscrowFacts(None)
    mounted = {name: directory / name for name in published.keys if (directory / name).exists()}
    changed = [name for name, path in mounted.items() if _digest(path.read_bytes()) != published.keys[name]]
    return replace(
        published.facts,
        outdated_keys=(*published.facts.outdated_keys, *changed),
        has_other_values=_digest_values(file, read_pod_setup(file)) != published.values,
    )


def _digest_values(file: Path, setup: PodSetup) -> str:
    return _digest(canonical_config(for_pods(validate_config(file, read_config_text(file)), setup)))


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()

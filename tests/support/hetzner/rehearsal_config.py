"""The configuration of a rehearsal at Hetzner."""

from __future__ import annotations

from drkit.config.model import Config

CONFIG = Config.model_validate({"vaults": {"cluster": {"url": "vault", "passphrase": {"env": "UNUSED"}}}})

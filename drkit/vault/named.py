"""Vaults by name. Points may have parts in others that were configured once: whoever asks for one is told so."""

from __future__ import annotations

from typing import Never, TypeVar

from drkit.errors import ConfigurationError

V = TypeVar("V")


class Named(dict[str, V]):
    """Vaults by name. An unknown name, which an old point may refer to, raises ``ConfigurationError``."""

    def __missing__(self, name: str) -> Never:
        raise not_configured(name, "the requested data")


def not_configured(vault: str, holds: str) -> ConfigurationError:
    """Return the error for data that exists only in a vault that is no longer configured."""
    return ConfigurationError(
        f"only vault {vault} has {holds}, but it is no longer in drkit.yaml",
        f"add vaults.{vault} again, with its original address and passphrase",
    )

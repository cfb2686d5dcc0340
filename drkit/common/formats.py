"""The versions of all that drkit stores. ``docs/design/formats.md`` describes the formats, and the promise about them.

Raise a version when an earlier drkit would misread the new form, and read the earlier one in ``earlier_formats``.
Code that deletes or replaces stored data must stop at ``NewerFormat``. Other code reports it, and uses what it knows.
"""

from __future__ import annotations

from dataclasses import dataclass

from drkit import __version__
from drkit.common.errors import NewerFormat


@dataclass(frozen=True, kw_only=True)
class StoredFormat:
    """A format, and the version that this drkit writes."""

    version: int
    hint: str = "upgrade drkit on this machine; this version leaves it as it is"

    def is_newer(self, stored_version: object) -> bool:
        return isinstance(stored_version, int) and stored_version > self.version

    def require_known(self, stored_version: object, subject: str) -> None:
        """Check a document's version. Do this after checking its signature, and before parsing its other fields.

        Raises:
            NewerFormat: a later drkit has written the document.
            ValueError: the value is no version, so the document is damaged.
        """
        if not isinstance(stored_version, int) or stored_version < 1:
            raise ValueError(f"{subject} has no valid format")

        if self.is_newer(stored_version):
            raise NewerFormat(
                f"a newer drkit has written {subject} in format {stored_version};"
                f" drkit {__version__} reads formats up to {self.version}",
                self.hint,
            )


POINT = StoredFormat(version=1)
"""A descriptor, its summary, the files and volumes that it names, and the other records in its vault."""
WAL = StoredFormat(version=1)
"""The archives of WAL and of base backups."""
COPY = StoredFormat(version=1)
"""An index of a locked copy, and its pieces."""
CONFIGURATION = StoredFormat(version=2)
"""The sealed configuration."""
SETTINGS = StoredFormat(version=2)
"""``drkit.yaml``, which is also the values of the Helm chart."""
RECOVERY_KEY = StoredFormat(version=1)
"""The line that the user stores, and the record of it beside ``drkit.yaml``."""
STATE = StoredFormat(
    version=1, hint="install that version again; to restore with this one, set XDG_STATE_HOME to an empty directory"
)
"""All files in the state directory."""

"""The ``Vault`` interface and its implementation on a Borg repository."""

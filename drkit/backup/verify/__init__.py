"""Verification that the vaults hold what was sealed and that it can be restored."""

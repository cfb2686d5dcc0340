"""Vaults in memory, Borg's files, and the Storage Box's stand-in."""

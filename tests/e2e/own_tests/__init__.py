"""The user calls drkit from Python, and from pytest."""

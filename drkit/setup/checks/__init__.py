"""The checks of ``drkit check``. They change nothing, except for a small test object in each locked copy."""

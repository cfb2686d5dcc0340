"""``drkit init`` and ``drkit check``: write a configuration, and test it."""

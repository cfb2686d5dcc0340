"""``drkit.yaml``: its model, how it is loaded, and the secrets that it refers to."""

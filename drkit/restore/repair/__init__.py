"""``drkit restore`` without a target: find what is lost of the live cluster, and replace only that."""

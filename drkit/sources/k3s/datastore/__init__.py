"""Detection, backup and fingerprinting of the k3s datastore."""

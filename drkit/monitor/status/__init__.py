"""Whether a cluster could be restored right now, based on the vaults and on local records."""

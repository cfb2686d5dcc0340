"""The pods that a cluster has or will have, and what they use: claims, settings, databases and rights."""

"""The Helm chart with the real Helm, and what its pods run."""

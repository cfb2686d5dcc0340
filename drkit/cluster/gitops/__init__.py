"""The objects with which Flux and Argo CD deploy, and how each of them is paused."""

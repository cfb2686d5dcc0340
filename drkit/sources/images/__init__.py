"""The container images of the pods: the digests of all, and by default the content of those in private registries."""

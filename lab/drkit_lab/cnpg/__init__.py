"""A stand-in for the CloudNativePG operator, based on Patroni, and its manifests."""

"""A stand-in for an ingress controller, based on HAProxy. It runs in the lab's pods."""

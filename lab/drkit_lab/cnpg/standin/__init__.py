"""A stand-in for the CloudNativePG operator. It runs in the lab's pods and does not import drkit."""

BANNER = "drkit's stand-in for the CloudNativePG operator: not the real one"

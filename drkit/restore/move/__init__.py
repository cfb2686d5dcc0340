"""A planned move: the rebuild of a cluster that still serves, without the loss of any write."""

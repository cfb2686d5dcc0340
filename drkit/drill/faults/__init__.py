"""The faults that a drill can inject, one per module, and the mechanisms that revert them."""

"""The faults that a drill can inject, and the mechanisms that revert them."""

"""Generated histories of a cluster and its owner, and a judge of what drkit does in them.

``docs/design/histories.md`` explains them.
"""

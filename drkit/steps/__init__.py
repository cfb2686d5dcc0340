"""The steps of a restore, the plan that orders them, and its execution."""

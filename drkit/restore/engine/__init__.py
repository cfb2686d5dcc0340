"""The engine that executes a plan: parallel steps, a journal for resuming, and a report."""

"""What the engines and the kinds of source share: sources, steps, plans and their execution."""

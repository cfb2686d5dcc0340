"""Rehearsals: rebuilds on new machines, which are isolated, judged and then removed."""

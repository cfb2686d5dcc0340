"""Availability audit: rules, timing settings and the outages predicted from them."""

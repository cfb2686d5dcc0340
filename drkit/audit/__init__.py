"""The availability audit: rules that find single points of failure, and the runbooks that say what to do."""
